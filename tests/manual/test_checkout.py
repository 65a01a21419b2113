"""examples/checkout, as its README runs it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.features.transactions.sites import Site

EXAMPLE = Path(__file__).parents[2] / "examples/checkout"
ORDERS = 80

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def run(tmp_path):
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.db*", "*.log"))

    def run(*arguments, **variables):
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr + "".join(log.read_text()[-3000:] for log in tmp_path.glob("*.log"))
        return done.stdout

    return run


def test_one_command_prints_the_fates(run, tmp_path):
    assert f"$ python demo.py\n{run('demo.py')}```" in (EXAMPLE / "README.md").read_text()
    assert "OutOfStock" in run("-m", "streamfw.cli", "dlq", "list", "reservations.dead")

    run("-m", "streamfw.cli", "dlq", "requeue", "reservations.dead", "--all")
    second_payment = '{"order": 1, "item": "teapot", "cents": 2500, "pay_within": "PT1H"}'
    run("-m", "streamfw.cli", "publish", "transfers", second_payment)
    assert "    5  shipped" in run("demo.py")
    payments = Site("sqlite", tmp_path / "payments.db")
    assert len(payments.sql("select 1 from bookings where order_id = 1")) == 3
    assert payments.sql("select sum(cents) from bookings")[0][0] == 2 * 2500


@pytest.mark.sampled
@pytest.mark.parametrize("broker", ["sqlite", "postgres", "kafka", "rabbit"])
def test_money_and_stock_add_up_after_a_kill_of_each_service(broker, run, request, tmp_path):
    variables = {}
    if broker == "postgres":
        database = request.getfixturevalue("database").over_tcp()
        payments = stock = Site("postgresql", database)
        variables["STREAMFW_BROKERS__DEFAULT__URL"] = f"{database.dsn}?lease=3"
        variables["DATABASE_URL"] = stock.engine_url(False).render_as_string(hide_password=False)
        run("-m", "streamfw.cli", "postgres", "migrate", "--broker", database.dsn)
    else:
        payments, stock = (Site("sqlite", tmp_path / f"{name}.db") for name in ("payments", "stock"))
    if broker in ("kafka", "rabbit"):
        options = "?create_topics=true&session_timeout=6" if broker == "kafka" else ""
        variables["STREAMFW_BROKERS__DEFAULT__URL"] = request.getfixturevalue(broker).url + options

    table = run("demo.py", "--orders", str(ORDERS), "--kill", **variables)
    assert table.count("killed ") == 3
    for fate in ("shipped", "not in stock", "paid too late", "timed out"):
        assert table.count(fate) == ORDERS // 4
    amounts = [[2500], [-9900, 9900], [-2500, 2500], []]
    expected = [(order + 1, cents) for order in range(ORDERS) for cents in amounts[order % 4]]
    assert sorted(map(tuple, payments.sql("select order_id, cents from bookings"))) == expected
    assert dict(stock.sql("select item, pieces from shelves")) == {"teapot": ORDERS * 3 // 4, "samovar": 0}
