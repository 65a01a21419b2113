"""Each release stores data on the real servers, and today's code opens it.

A program that is in the dumps does not run here on SQLite or Postgres.
"""

import asyncio
import json
from uuid import uuid4

import pytest

from tests.brokers.kafka.consume.test_kafka_past import append, batches_in, segment
from tests.brokers.postgres.wal import stopping
from tests.brokers.postgres.wal.mirrors import Follower, drop_slots
from tests.features.django.conftest import make_project as make_project
from tests.features.sqs.kit import Server, bodies
from tests.services.redis_cluster import own_cluster

from . import checks
from .conftest import cases_since, only, repetition, since
from .history import HERE, OLDEST

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
# The kinds of brokers, each with the first release that stores its data in these tests.
WITH_RETRIES = dict.fromkeys(["mysql", "redis"], "364d440") | dict.fromkeys(["nats", "redis-cluster"], "d2b1d6aa")
WITH_QUEUES = WITH_RETRIES | dict.fromkeys(["kafka", "rabbit"], OLDEST)
WITH_SWITCHES = dict.fromkeys(["mysql", "kafka", "rabbit", "redis", "nats"], "e040d05c")
EACH_BROKER = ["sqlite", "postgres", "mysql", "kafka", "rabbit", "redis", "nats"]
WITH_TEMPLATES = dict.fromkeys(EACH_BROKER, "1a03d5db")
ON_EACH_STORE = pytest.mark.parametrize("kind", ["sqlite", repetition("postgres"), repetition("mysql")])
ON_MYSQL = pytest.mark.parametrize("kind", ["mysql"])
STOPS_WITH_A_BOOKMARK = f"""
import runpy
from streamfw_postgres.wal import bookmarks

bookmarks._STORING = 60.0  # the name until 0.9
bookmarks._STORE_TIMEOUT = 60.0
runpy.run_path({stopping.__file__!r}, run_name="__main__")
"""


def on_brokers(first_releases):
    """Run a test on each kind of broker, from the given release on."""
    cases = [case for kind, first in first_releases.items() for case in cases_since(first, kind)]
    return pytest.mark.parametrize(("release", "kind"), cases, indirect=["release"])


def stored_and_opened(release, program, *arguments):
    release.then(HERE / "storing.py", program, "store", *arguments)
    return json.loads(release.now(HERE / "storing.py", program, "open", *arguments))


@pytest.fixture
def own_redis_cluster(services_directory):
    with own_cluster(services_directory) as cluster:
        yield cluster


@pytest.fixture
def url(kind, request, tmp_path, monkeypatch):
    match kind:
        case "sqlite":
            return f"sqlite:///{tmp_path}/released.db"
        case "postgres":
            return f"{request.getfixturevalue('database').dsn}&auto_migrate=true"
        case "kafka":
            monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__CREATE_TOPICS", "true")
        case "redis" | "redis-cluster" | "nats":
            return request.getfixturevalue(f"own_{kind.replace('-', '_')}").url
    return request.getfixturevalue(kind).url


@pytest.mark.cases("repetition", kind="redis-cluster")
@on_brokers(WITH_QUEUES)
def test_positions_messages_and_dead_letters(release, kind, url):
    checks.queues(stored_and_opened(release, "queues", url, f"released-{uuid4().hex[:8]}"))


@pytest.mark.cases("repetition", kind=["mysql", "kafka", "redis", "nats"])  # the same queues as without a switch
@on_brokers(WITH_SWITCHES)
def test_messages_and_dead_letters_of_a_switch(release, kind, url):
    checks.switches(stored_and_opened(release, "switches", url, f"released-{uuid4().hex[:8]}"))


@pytest.mark.cases("repetition", kind="redis-cluster")
@on_brokers(WITH_RETRIES)
def test_attempts_order_and_delays(release, kind, url):
    checks.retries(stored_and_opened(release, "retries", url, "released", kind), has_delays=kind != "nats")


@on_brokers({"redis": "7932ae69"})
def test_streams_that_a_release_owns_stay_ours(release, kind, url):
    kept = 0 if release.name == "7932ae69" else 1  # in 0.11.0, it was enough to subscribe
    assert stored_and_opened(release, "owners", url) == {"published": 0, "subscribed": kept}


@on_brokers({"redis": "7932ae69"})
def test_a_release_does_not_trim_a_stream_to_which_we_have_only_subscribed(release, kind, url):
    release.now(HERE / "storing.py", "owners", "store", url)
    assert json.loads(release.then(HERE / "storing.py", "owners", "open", url)) == {"published": 0, "subscribed": 1}


@on_brokers({"kafka": OLDEST})
def test_finished_offsets_behind_a_waiting_retry(release, kind, url):
    got = stored_and_opened(release, "offsets", url, f"released-{uuid4().hex[:8]}")
    repeated = [2, 3] if release.name == "b6f9a05" else []  # its commits have only a position
    assert sorted(got) == [1, *repeated, 4]


@pytest.mark.postgres
@since("364d440")
def test_queues_of_sqs(release, database, tmp_path, monkeypatch):
    typed = {"n": {"DataType": "Number", "StringValue": "7"}}
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(release.packages))
        with Server(tmp_path, "--broker", database.dsn) as old:
            standard, fifo = old.queue(), old.queue(fifo=True)
            standard.send("deleted")
            standard.delete(*standard.poll())
            (sent,) = standard.send("ключ", MessageAttributes=typed)
            standard.send("delayed", DelaySeconds=900)
            fifo.send("first", "second", MessageGroupId="g")
            (in_flight,) = fifo.poll(limit=1)
    with Server(tmp_path, "--broker", database.dsn) as new:
        standard, fifo = standard.on(new), fifo.on(new)
        (got,) = standard.poll()
        assert (got["MessageId"], got["Body"], got["MessageAttributes"]) == (sent["MessageId"], "ключ", typed)
        assert (standard.counts(), standard.attributes()["VisibilityTimeout"]) == ((0, 1, 1), "3600")
        fifo.send("first", MessageGroupId="g")  # a duplicate
        assert fifo.counts() == (1, 1, 0)
        fifo.delete(in_flight)
        assert bodies(fifo.poll()) == ["second"]


@pytest.mark.postgres
@since("495befe")
def test_the_tables_of_features_and_a_slot(release, database):
    name = f"released_{release.name}"  # it names the slot, and all databases of a server share the names of slots
    got = stored_and_opened(release, "features", f"{database.dsn}&auto_migrate=true", database.dsn, name)
    assert set(got) == {"new", "tracked", "unique", "fair", "outbox", "row 2"}


@pytest.mark.postgres
@since("d5b3f259")
def test_a_gap_and_an_unfinished_change_of_shards(release, database):
    got = stored_and_opened(release, "slots", f"{database.dsn}&auto_migrate=true", database.dsn, database.database)
    assert got[:2] == [["gaps", 1, "healthy", False], ["gaps", 0, "healthy", True]]
    for row in range(8):
        assert [version for id, version in got[2:] if id == row] == ["before", "after", "upgraded"]


@pytest.mark.postgres
@since("1a03d5db")
async def test_a_bookmark_within_a_transaction(release, database):
    place = database.dsn, database.database
    sql = await database.connect()
    try:
        await sql.execute("create table orders (id int primary key)")
        await Follower(database).run(sql)
        await sql.execute("insert into orders select generate_series(1, 100)")
        first = (await asyncio.to_thread(release.then, "-c", STOPS_WITH_A_BOOKMARK, *place, "20")).split()
        assert await sql.fetchval("select lineage ? 'bookmark' from streamfw.slot_record")
        second = await stopping.finish(*place, 20)
        assert set(first) & set(second) == {first[-1]}, "only the unfinished change is repeated"
    finally:
        await drop_slots(sql)
        await sql.close()


@pytest.mark.long
@pytest.mark.postgres
@on_brokers({"kafka": "d2b1d6aa"})
async def test_stored_leader_epochs_reveal_lost_records(release, kind, own_kafka, database):
    """During the upgrade, the server loses two records that the release has read. New records take their offsets."""
    kafka = own_kafka.facts
    name = await kafka.create_topic("released", 1)
    arguments = (f"{kafka.url}?create_topics=true", f"{database.dsn}&auto_migrate=true", name)
    await append(kafka, name, range(5))
    await asyncio.to_thread(release.then, HERE / "storing.py", "epochs", "store", *arguments)

    await asyncio.to_thread(own_kafka.kill)
    data = segment(own_kafka, name).read_bytes()
    segment(own_kafka, name).write_bytes(data[: batches_in(data)[3]])
    await asyncio.to_thread(own_kafka.start)
    await kafka.leader(name)
    await append(kafka, name, [10, 11, 12])

    got = await asyncio.to_thread(release.now, HERE / "storing.py", "epochs", "open", *arguments)
    assert json.loads(got) == [[group, [10, 11, 12]] for group in ("commit", "journal", "snapshot")]


def in_the_store(release, program, url, *arguments):
    """Return what today's code finds in a store that the release has filled."""
    stored = release.then(HERE / "storing_in_a_store.py", program, "store", url, *arguments)
    return json.loads(release.now(HERE / "storing_in_a_store.py", program, "open", url, *arguments, stdin=stored))


@since("2c68d70f")
@ON_MYSQL
def test_records_of_jobs_and_open_sets(release, kind, url):
    checks.jobs(in_the_store(release, "jobs", url), release.name)


@since("2c68d70f")
@ON_EACH_STORE
def test_records_of_jobs_beside_another_broker(release, kind, url, tmp_path):
    checks.jobs(in_the_store(release, "jobs", url, f"sqlite:///{tmp_path}/broker.db"), release.name)


@since("2c68d70f")
@ON_MYSQL
def test_outbox_rows_that_are_plain_delayed_and_unique(release, kind, url):
    checks.outbox(in_the_store(release, "outbox", url, "same app"))


@since("2c68d70f")
@ON_EACH_STORE
@pytest.mark.parametrize("case", ["set aside", repetition("another app"), repetition("new address")])
def test_outbox_rows_that_have_waited_for_another_relay(release, kind, url, case):
    checks.outbox(in_the_store(release, "outbox", url, case))


@since("d5b3f259")
@ON_MYSQL
def test_held_outbox_rows(release, kind, url):
    checks.held(in_the_store(release, "held", url))


@since("d2b1d6aa")
@ON_MYSQL
def test_paused_groups(release, kind, url):
    checks.pauses(in_the_store(release, "pauses", url))


@since("d2b1d6aa")
@ON_EACH_STORE
@pytest.mark.parametrize("sender", ["outbox", "tracked"])
def test_marks_of_publishes(release, kind, url, sender, tmp_path):
    got = in_the_store(release, "marks", url, f"sqlite:///{tmp_path}/other.db", sender)
    assert got == [["same send", True], ["second", True]]


@since("1a03d5db")
@ON_MYSQL
def test_a_waiting_refund_and_the_mark_of_a_finished_one(release, kind, url):
    checks.refunds(in_the_store(release, "refunds", url))


@pytest.mark.cases("repetition", kind=EACH_BROKER[1:])
@on_brokers(WITH_TEMPLATES)
def test_messages_and_waiting_refunds_of_a_template(release, kind, url):
    arguments = url, f"released-{uuid4().hex[:8]}"
    release.then(HERE / "storing_tenants.py", "store", *arguments)
    got = json.loads(release.now(HERE / "storing_tenants.py", "open", *arguments))
    assert sorted(got) == [["refund", "acme", 0], ["ship", "acme", 2], ["ship", "globex", 2]]


@since("1a03d5db")
@ON_EACH_STORE
def test_rows_marks_and_messages_of_joined_sessions(release, kind, url):
    assert json.loads(release.then(HERE / "storing_joined.py", url, "1")) == {"sales": [1], "sold": [1]}
    assert json.loads(release.now(HERE / "storing_joined.py", url, "1", "2")) == {"sales": [1, 2], "sold": [2]}


@since("3bc780cc")
def test_marks_whose_scope_is_a_member_of_an_enum(release, tmp_path):
    program = HERE / "storing_scopes.py", f"sqlite:///{tmp_path}/released.db"
    assert release.then(*program) == "1 1\n"
    assert release.now(*program) == "0 0\n"


@pytest.mark.cases("repetition", kind=EACH_BROKER[1:])
@only("372bb896")  # the last release that runs an app without a name
@pytest.mark.parametrize("kind", EACH_BROKER)
@pytest.mark.parametrize("named_in", ["code", repetition("environment")])
def test_the_name_default_keeps_what_an_app_without_a_name_has_stored(release, kind, url, named_in, tmp_path):
    store = url if kind in ("sqlite", "postgres", "mysql") else f"sqlite:///{tmp_path}/store.db"
    program = HERE / "storing_without_a_name.py"
    arguments = url, store, f"released-{uuid4().hex[:8]}"
    stored = release.then(program, "store", *arguments)
    with pytest.raises(AssertionError, match='name="default"'):
        release.now(program, "open", *arguments, stdin=stored)

    if named_in == "code":
        opened = release.now(program, "open", *arguments, "default", stdin=stored)
    else:
        opened = release.now(program, "open", *arguments, stdin=stored, STREAMFW_NAME="default")
    assert json.loads(opened) == {
        "orders": ["waiting", "new"],
        "results": ["DONE", "WAITING"],
        "made up for missed runs": True,
    }


def call_in(project, run, function, **options):
    """Call a function of the project's `tasks.py` with `Release.then` or `Release.now`."""
    program = f"import django; django.setup(); from shop import tasks; tasks.{function}()"
    return run("-c", program, cwd=project.path, DJANGO_SETTINGS_MODULE="settings", **options)


@since("d5b3f259")
@ON_EACH_STORE
def test_tasks_of_django(release, kind, make_project):
    project = make_project(kind)
    project.write({"shop/tasks.py": (HERE / "storing_tasks.py").read_text()})
    project.settings("""
        from streamfw import Backoff

        _OPTIONS = {"attempts": 2, "backoff": Backoff(first=0)}
        TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend", "OPTIONS": _OPTIONS}}
    """)
    stored = call_in(project, release.then, "store")
    assert json.loads(call_in(project, release.now, "open_stored", stdin=stored)) == {
        "done": ["SUCCESSFUL", ["done"], {"mark": "ä"}, 0, 1, "DONE"],
        "failed": ["FAILED", ["failed"], {"mark": "ä"}, 2, 2, "builtins.ValueError"],
        "waiting": ["SUCCESSFUL", ["waiting"], {"mark": "ä"}, 0, 1, "WAITING"],
        "later": ["READY", ["later"], {"mark": "ä"}, 0, 0, None],
        "priority and days": [7, 3],
        "listed by name": True,
    }


@pytest.fixture
def project(kind, make_project):
    """A project whose tasks have options."""
    made = make_project(kind)
    made.write({"shop/tasks.py": (HERE / "storing_task_options.py").read_text()})
    made.settings("""
        _OPTIONS = {"tasks": {"shop.tasks.unique": {"unique": True}}}
        TASKS = {"default": {"BACKEND": "streamfw.integrations.django.tasks.Backend", "OPTIONS": _OPTIONS}}
    """)
    return made


@since("d2b1d6aa")
@ON_EACH_STORE
def test_schedules_and_unique_keys_of_tasks(release, kind, project):
    """Today's code makes up for missed firings only if it recognises the stored name and rule of each schedule."""
    project.settings("""
        _OPTIONS["schedules"] = {
            "yearly": {"task": "shop.tasks.unique", "cron": "0 3 1 7 *", "args": ["cron"]},
            "daily": {"task": "shop.tasks.unique", "every": 86400, "args": ["every"]},
        }
    """)
    waiting_ids = call_in(project, release.then, "store")
    table = "streamfw.schedule" if kind == "postgres" else "streamfw_schedule"
    project.sql(f"update {table} set fired = fired - 400 * 86400")
    assert call_in(project, release.now, "open_stored") == waiting_ids
