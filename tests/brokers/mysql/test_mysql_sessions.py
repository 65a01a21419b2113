"""Settings of the server and of lent sessions, text that is not UTF-8, and errors that pass."""

import asyncio

import pytest
from pymysql import OperationalError
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from streamfw import App, Message, subscriber
from streamfw.errors import Unavailable
from streamfw.orm.sqlalchemy import Sessions
from streamfw_mysql import MySqlBroker, QueueTable, Transaction, migrate
from streamfw_mysql.catalog import read_publisher_layout
from streamfw_mysql.errors import Lost
from streamfw_mysql.session import REQUIRED_VARIABLES, MySqlSession
from tests.helpers import eventually
from tests.services import mysql as servers

LEFT = "select count(*) from streamfw_message"
VARIABLES = "select @@sql_mode, @@character_set_results, @@sql_select_limit, @@sql_safe_updates, @@time_zone"
JOB = "create table job (id serial, lane char(9), note text, until timestamp(6) null) charset utf8mb4"


def unusual(server):
    """Return a statement with every mode that the server has, and the variables that change results."""
    modes = "ANSI,TRADITIONAL,NO_BACKSLASH_ESCAPES,HIGH_NOT_PRECEDENCE,PAD_CHAR_TO_FULL_LENGTH,ONLY_FULL_GROUP_BY"
    if "MariaDB" in server.sql("select version()")[0][0]:
        sql = "select enum_value_list from information_schema.system_variables where variable_name = 'sql_mode'"
        modes = server.sql(sql)[0][0]
    return f"set names latin1, sql_mode = '{modes}', sql_select_limit = 1, sql_safe_updates = 1"


async def test_the_settings_of_a_server_change_no_message(services_directory):
    seen = []

    @subscriber("😀", ordered_by="key", transactional=True, publishes="job")
    async def first(note: str, message: Message, db: Transaction) -> dict:
        await (cursor := db.cursor()).execute("select %s", [note])
        return {"lane": message.key, "note": (await cursor.fetchone())[0]}

    @subscriber(table := QueueTable("job", id="id", key="lane", leased_until="until"), ordered_by="key")
    async def second(row: dict):
        seen.append((row["lane"], row["note"]))

    with servers.own(services_directory) as server:
        database = server.facts.create()
        database.sql(JOB)
        statement = f"{unusual(database)}, autocommit = 0, completion_type = 1, max_join_size = 1"
        server.facts.sql(f'set global init_connect = "{statement}"')
        async with App(
            first, second, name="default", broker=MySqlBroker(database.url, routes={"job": table})
        ).running() as app:
            for note in ("é😀", "", "a "):
                await app.publish("😀", note, key="😀")
            await eventually(lambda: len(seen) == 3)
    assert seen == [("😀", "é😀"), ("😀", ""), ("😀", "a ")]


async def test_a_lent_session_keeps_its_settings_and_loses_no_message(mysql, url):
    engine = create_engine(mysql.url.replace("mysql:", "mysql+pymysql:"), connect_args={"init_command": unusual(mysql)})
    seen, variables = [], set()

    def reader(group):
        @subscriber("a", group=group, transactional=True, publishes="b")
        def read(number: int, session: Session) -> int:
            seen.append(group)
            variables.add(tuple(session.execute(text(VARIABLES)).one()))
            return number

        return read

    async with App(
        reader("😀"), reader("😁"), broker=url, components=[Sessions(sessionmaker(engine))]
    ).running() as app:
        with mysql.connect(autocommit=False, init_command=unusual(mysql)) as using, using.cursor() as cursor:
            before = cursor.execute(VARIABLES), cursor.fetchall()
            await app.publish("a", 1, using=using, key="")
            await app.publish("new", 1, using=using)
            assert (cursor.execute(VARIABLES), cursor.fetchall()) == before
            using.commit()
        await eventually(lambda: len(seen) == 2 and mysql.sql(LEFT) == [(3,)])
    with engine.connect() as connection:
        assert variables == {tuple(connection.execute(text(VARIABLES)).one())}
    engine.dispose()


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options", [{"form": "rowlock"}, {"leased_until": "until", "key": "lane"}], ids=["rowlock", "ordered"]
)
async def test_half_a_surrogate_pair_is_one_dead_letter(mysql, url, options):
    half = "_utf8mb3 x'EDA0BD'"
    insert = f"insert into job (lane, note) values ({half}, {half}), ('a', 'é')"
    if "MariaDB" not in mysql.sql(JOB.replace("utf8mb4", "utf8mb3"), "select version()")[0][0]:
        with pytest.raises(OperationalError, match="1300"):  # MySQL stores no such text
            mysql.sql(insert)
        return
    mysql.sql(insert)
    seen = []

    @subscriber(QueueTable("job", id="id", **options), ordered_by="key" if "key" in options else None)
    async def work(row: dict):
        seen.append(row["note"])

    async with App(work, broker=url).running():
        await eventually(lambda: not mysql.sql("select 1 from job"))
    assert seen == ["é"]
    ((headers,),) = mysql.sql("select headers from streamfw_message")
    assert b"not UTF-8" in headers and b"7aC9" in headers  # the row, in base64


async def test_errors_of_proxies_and_failovers_pass(mysql, url, caplog):
    seen = []

    @subscriber("a")
    async def work(number: int):
        seen.append(number)
        await asyncio.to_thread(mysql.sql, f"insert into fault values ({number})")

    await migrate(MySqlBroker(url))
    signal = "set @n = (select n from fault); if @n then signal sqlstate 'HY000' set mysql_errno = @n; end if"
    mysql.sql("create table fault (n int)")
    for event in ("insert", "delete"):
        mysql.sql(f"create trigger on_{event} before {event} on streamfw_message for each row begin {signal}; end")
    async with App(work, name="default", broker=url).running() as app:
        for code in (3100, 3989, 9001, 9501, 7777):
            await app.publish("a", code)
            await eventually(lambda code=code: f"error {code}" in str(app.health()) and f"error {code}" in caplog.text)
            with pytest.raises(Unavailable):
                await app.publish("a", 0)
            await asyncio.to_thread(mysql.sql, "delete from fault")
            await eventually(lambda: mysql.sql(LEFT) == [(0,)])
    assert len(seen) == 5


async def test_after_an_unknown_error_at_the_commit_the_outcome_is_unknown(url):
    async with MySqlBroker(url).connect() as connection:
        link = await connection.database.shared_pool.acquire()
        with pytest.raises(Lost, match="1399"):
            await link.send([f"xa start '{id(link)}'", "commit"])
        assert link.is_broken


async def test_no_mode_changes_what_is_read_about_a_table(mysql, url):
    mysql.sql("""create table job (id serial, doc json, `a "b` json, `select` json, note text check (note <> ''),
        kind enum('a''b', 'c'), due timestamp(3) default now(3) on update now(3), twice int as (kind * 2))""")
    modes = unusual(mysql).split("'")[1].split(",")
    settings = ["sql_mode = ''", "sql_quote_show_create = 0", *[f"sql_mode = '{mode}'" for mode in modes]]
    found = []
    async with MySqlBroker(url).connect() as connection:
        link = await connection.database.shared_pool.acquire()
        for setting in settings:
            await link.run(f"set sql_quote_show_create = 1, {setting}; set {REQUIRED_VARIABLES}")
            layout = await read_publisher_layout(MySqlSession(link.send), QueueTable("job", id="id"), with_indexes=True)
            found.append((layout.facts, [(one.default, one.extra) for one in layout.columns.values()]))
    assert [name for name, one in found[0][0].columns.items() if one.kind == "json"] == ["doc", 'a "b', "select"]
    assert [setting for setting, one in zip(settings, found, strict=True) if one != found[0]] == []
