"""What is wrong with the options of a `QueueTable` is named at build."""

import re

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import App, Publisher, QueueTable, SharedCommit, subscriber
from streamfw.errors import BuildError, Rejected
from streamfw.util.sql_placeholders import fill_placeholders, placeholder_names

from .kit import Job, handler_of, jobs

NOWHERE = "postgres://127.0.0.1:1/none"  # it has every form
JOBS, BARE = jobs("lease"), QueueTable("job", id="id", name="bare")


@pytest.fixture(params=["sqlite", "mysql", "postgres"])
def broker(request, tmp_path):
    """Makes a broker that is never connected."""
    url = f"sqlite:///{tmp_path}/none" if request.param == "sqlite" else f"{request.param}://app@127.0.0.1:1/none"
    return lambda **options: type(App(broker=url).broker())(url, **options)


def refused(words):
    return pytest.RaisesGroup(pytest.RaisesExc(BuildError, match=words))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("roles", "options", "words"),
    [
        ({"form": "lease"}, {}, "form='lease' needs a column: add one (a timestamp that may be null), and name it"),
        ({"token": "t"}, {}, "with leased_until="),
        ({}, {"attempts": 3}, "attempts=3 needs a column: add one (an integer with the default 0)"),
        ({"form": "advisory"}, {"ordered_by": "key"}, "name it with key="),
        ({"key": "k"}, {"ordered_by": "key"}, "a row lock does not hold a key"),
        ({"form": "advisory", "key": "k", "priority": "p"}, {"ordered_by": "key"}, "priority= would have no effect"),
        ({}, {"transactional": True, "commit": SharedCommit(5)}, "cannot take over a row lock"),
        ({"status": "s"}, {}, "give status_pending="),
        ({"status_done": "sent"}, {}, "status_done= needs a column"),
        ({"status": "s", "status_pending": 1, "status_dead": 1}, {}, "must differ"),
        ({"status": "s", "status_pending": True}, {}, "status_pending=True: plain text or an integer"),
        ({"form": "locks"}, {}, "form='locks': one of lease, rowlock, advisory"),
        ({"due": ""}, {}, "due='': text is needed"),
        ({"id": ()}, {}, "id='': text is needed"),
        ({"lease": 0}, {}, "lease=0: a number from 1"),
        ({"done": "at", "due": "at"}, {}, "column 'at' is both done= and due="),
        ({"on_done": "delete from t where id = :id"}, {}, "or give on_dead="),
        ({"on_dead": "delete from t"}, {}, "on_dead= does not say which row it means: use :id"),
        ({"form": "advisory", "key": "k", "on_retry": "select :id"}, {"ordered_by": "key"}, "on_retry= would not run"),
        ({"on_retry": "select :id, :error"}, {}, "on_retry= has no value :error; there are :id, :attempt, :delay"),
    ],
)
def test_the_build_names_the_mistake(roles, options, words):
    with refused(re.escape(words)):
        App(handler_of(QueueTable("t", **{"id": "id", **roles}), **options), broker=NOWHERE).build()


def test_a_session_of_an_orm_needs_another_form_and_two_groups_cannot_share_a_table():
    @subscriber(QueueTable("t", id="id"), transactional=True)
    async def handle(job: Job, session: AsyncSession) -> None: ...

    with refused("use form='advisory' or 'lease'"):
        App(handle, broker=NOWHERE).build()
    with refused("takes from the same queue"):
        App(*(handler_of(QueueTable("t", id="id"), group=group) for group in "ab"), broker=NOWHERE).build()


def test_a_colon_in_a_literal_a_cast_or_a_comment_is_no_value():
    sql = """set a = ':x', "b:y" = :id::text, c = $$:z$$, d = e'\\':w', e = f[1:n], g = :"Job id" /* :v */ -- :u"""
    assert placeholder_names(sql) == {"id", "Job id"}
    assert fill_placeholders(sql, lambda name: "?") == sql.replace(":id", "?").replace(':"Job id"', "?")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "role"),
    [
        ({"delay": 1}, "due"),
        ({"priority": 1}, "priority"),
        ({"key": "a"}, "key"),
        ({"headers": {"tenant": "a"}}, "headers"),
        ({"correlation_id": "a"}, "headers"),
        ({"message_id": "a"}, "message_id"),
    ],
)
async def test_an_option_without_its_column_is_refused(broker, options, role):
    app = App(broker=broker(routes={"bare": BARE}))
    path = app.build().publish_paths["default"]
    with pytest.raises(Rejected, match=f"needs a column.*{role}="):
        await path.publish("bare", {}, **options)
    with pytest.raises(Rejected, match="no unique messages"):
        await app.publish_unique("bare", {}, "key")


def test_routes_come_from_the_configuration(broker, tmp_path):
    config = tmp_path / "streamfw.toml"
    config.write_text(
        f'[brokers.default]\nurl = "{broker().url}"\n'
        '[brokers.default.routes]\n"reports.*" = { table = "job", id = ["a", "b"], due = "at" }\n'
    )
    assert App(config=config).broker().routes.table_of("reports.x") == QueueTable("job", id=("a", "b"), due="at")


def test_routes_that_would_hide_messages_are_build_errors(broker):
    @subscriber("r.x")
    async def plain(n: int) -> None: ...

    @subscriber(QueueTable("other", id="id", name="job", leased_until="until"), dead_letter="r.failed")
    async def elsewhere(row: dict) -> None: ...

    brokers = {"default": broker(routes={"r.*": JOBS, "job": JOBS}), "m": "memory://"}
    with pytest.raises(ExceptionGroup) as raised:
        App(plain, elsewhere, name="default", brokers=brokers, publishers=[Publisher(JOBS, broker="m")]).build()
    for text in ("subscribe to that QueueTable", "tables 'job' and 'other'", "change dead_letter=", "has no tables"):
        assert text in str(raised.value)
    with pytest.raises(ValueError, match="routes: names or patterns"):
        broker(routes={"a": "job"})
