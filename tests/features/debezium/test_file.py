"""``capture.toml``."""

import pytest
import typer

from streamfw_postgres.cli import capture as command

GOOD = {"source": '"postgres://127.0.0.1:1/shop"', "target": '"memory://"', "tables": '["orders"]'}


@pytest.fixture
def start(tmp_path, monkeypatch):
    def start(encoding="utf-8", **options):
        ran = []
        monkeypatch.setattr(command, "run", lambda app, wait, http: ran.append((app.build(), http)) or 0)
        file = tmp_path / "capture.toml"
        file.write_text("\r\n".join(f"{name} = {value}" for name, value in (GOOD | options).items() if value), encoding)
        with pytest.raises(typer.Exit) as end:
            command.capture(file, http="8080")
        assert end.value.exit_code == (0 if ran else 1)
        return ran and ran[0]

    return start


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_texts_become_their_types(start, encoding):
    built, http = start(encoding, tables='"orders"', snapshot='"false"', shards='"2"')
    (wal,) = [one.subscription.source for one in built.subscribers]
    assert (wal.table, wal.snapshot, wal.shards, http) == ("orders", False, 2, "8080")


def test_options_of_the_log(start):
    built, _ = start(operations='["insert"]', failover="true")
    (wal,) = [one.subscription.source for one in built.subscribers]
    assert (wal.operations, wal.failover) == (("insert",), True)


def test_the_environment_overrides_the_file(start, monkeypatch):
    monkeypatch.setenv("STREAMFW_SOURCE", "postgres://me:secret@127.0.0.1:1/other")
    monkeypatch.setenv("STREAMFW_TARGET__MAX_BODY", "1234")
    built, _ = start()
    assert "other" in built.brokers["default"].describe()
    assert built.brokers["target"].max_body == 1234


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"envelope": '"Debezum"'}, "one of change, row, cloudevents, debezium"),
        ({"name": '"shop.{tabel}"'}, "no other placeholder than {table}"),
        ({"batch": "0"}, "batch=0: at least 1"),
        ({"snapshot": '"maybe"'}, "snapshot: Expected `bool`"),
        ({"snapshots": "true"}, "did you mean 'snapshot'"),
        ({"tables": None}, "tables: is missing"),
        ({"tables": '["a", "public.a"]'}, "named twice"),
        ({"source": None}, "set STREAMFW_SOURCE"),
        ({"source": '"memory://"'}, "Wal"),
        ({"group": '"My Shop"'}, "group='My Shop'"),
        ({"shards": "0"}, "1 to 64"),
        ({"debezium.schema": "true"}, "did you mean 'schemas'"),
        ({"debezium.schemas": "true"}, "need envelope='debezium'"),
        ({"batch": "= 1"}, "is not TOML"),
    ],
)
def test_mistakes_are_named(start, capsys, options, said):
    assert not start(**options)
    assert said in " ".join(capsys.readouterr().err.split())
