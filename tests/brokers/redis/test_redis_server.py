"""URLs, logins, TLS, permissions, and servers that take no writes or lose data."""

import asyncio
import re
import socket
import ssl
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import pytest

from streamfw import App, DeadLetter, Publisher, Retry, SyncPublisher, subscriber
from streamfw.broker import Subscription
from streamfw.config.brokers import make_broker
from streamfw.errors import Blocked, BrokerRefused, OutcomeUnknown, Rejected, TooLarge, Unavailable
from streamfw.errors.publishes import never_succeeds
from streamfw.observe.promises import has_declared
from streamfw.outcome import ACK, RELEASE
from streamfw.testing.conformance._kit import numbered, outgoing
from streamfw_redis import Channel, RedisBroker
from streamfw_redis.errors import translate_error
from tests.helpers import eventually
from tests.services import redis
from tests.services._certificates import make_certificates
from tests.services.proxy import Proxy

from .kit import broker_of, calls, member


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("redis://", "no host"),
        ("redis://h/s3cret", "the number of a database"),
        ("redis://h/1/2", "one db belongs"),
        ("redis://a,b", r"a cluster redis\+cluster://"),
        ("redis://h?hash_tag=shop", "without a cluster"),
        ("redis+cluster://:s3cret@a,b/1", "only the database 0"),
        ("redis+cluster://h?hash_tag={shop}", "without braces"),
        ("redis+cluster://h?hash_tag=", "without braces"),
        ("redis+cluster://h?ca=x.pem", r"write rediss\+cluster://"),
        ("redis://s3cret@h", "without a password"),
        ("redis://:s3cret/x@h", "percent-encoded"),
        ("redis://:s3cret@h?leas=1", "did you mean 'lease'"),
        ("redis://h?lease=0.5", "lease=0.5: a number from 1 to 86400"),
        ("redis://h?ca=x.pem", "write rediss://"),
        ("rediss://h?ca=missing.pem", "cannot be read"),
        ("redis://:s3cret@h?password_file=x", "give only one"),
        ("redis://h?ssl_cert_reqs=none", "without TLS"),
        ("rediss://h?ssl_cert_reqs=no", "one of none, optional, required"),
        ("rediss://h?ssl_ca_certs=a&ca=b", "twice"),
        ("unix://run/redis.sock", "absolute path"),
        ("unix://:s3cret/x@/run/redis.sock", "percent-encoded"),
        ("redis://h?sentinel_password=s3cret", "without sentinels"),
        ("sentinel://:s3cret@a;sentinel://:s3cret@b", "master_name is needed"),
        ("sentinel://:s3cret@a;sentinel://:other@b?master_name=m", "differ in their login"),
        ("sentinel://:s3cret/x@a;sentinel://:s3cret/x@b?master_name=m", "percent-encoded"),
        ("redis+sentinel://a/m?sentinel_password=x&s3cret", "written %26"),
    ],
)
def test_a_wrong_url(url, says):
    with pytest.raises(ValueError, match=says) as error:
        RedisBroker(url)
    assert "s3cret" not in str(error.value)


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("valkey://:s3cret@h/2/", "h:6379/2"),
        ("redis://:s3cret@h?client_name=shop-1&encoding=utf-8", "h:6379/0"),
        ("valkeys://:s3cret@h?ssl_cert_reqs=CERT_REQUIRED&health_check_interval=30&socket_timeout=5", "h:6379/0"),
        ("unix://:s3cret@/run/r.sock?db=2", "%2frun%2fr.sock/2"),
        ("redis+socket://:s3cret@/run/r.sock?virtual_host=2", "%2frun%2fr.sock/2"),
        ("sentinel://:s3cret@a/1;sentinel://:s3cret@b:7/1?master_name=m", "a:26379,b:7/m/1"),
        ("sentinel://:s3cret@a/1?master_name=m;sentinel://[::2]:7;", "[::2]:7,a:26379/m/1"),
        ("redis+sentinel://:s3cret@a,b:7/m/1?sentinel_password=s3cret", "a:26379,b:7/m/1"),
        ("rediss+sentinel://:s3cret@a/m", "a:26379/m/0"),
    ],
)
def test_the_urls_of_other_clients(url, address):
    broker = make_broker("brokers.default", url)
    assert broker.address() == f"redis://{address}"
    assert "s3cret" not in f"{broker!r} {broker.describe()} {broker._settings!r}"
    assert has_declared(broker, Subscription("orders"))


async def test_the_options_of_redis_py_are_honoured_or_named(own_redis):
    for query, probes in (("", True), ("socket_keepalive=False&socket_keepalive=1", False)):
        async with RedisBroker(f"{own_redis.url}?{query}").connect() as connection:
            own = (await connection._client.socket()).transport.get_extra_info("socket")
            assert bool(own.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)) == probes
            assert (own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 10) == probes
            assert not await connection.expect(())
    query = "client_name=shop&socket_keepalive=yes&health_check_interval=soon&retry_on_error=TimeoutError,OSError"
    async with RedisBroker(f"{own_redis.url}?{query}").connect() as connection:
        (warning,) = await connection.expect(())
    assert warning.endswith(": client_name, health_check_interval (it needs a number of seconds), retry_on_error")


async def test_publishes_after_a_nat_has_forgotten_the_idle_connections(own_redis, client):
    async with RedisBroker(f"{own_redis.url}?health_check_interval=300&socket_timeout=3600").connect() as connection:
        await asyncio.gather(*[connection.check() for _ in range(8)])
        for idle in connection._client._sockets.values():
            idle.last_received_at -= 301
            idle.transport.pause_reading()  # what it sends still arrives, so a repeated message would show
        *checks, answers = await asyncio.gather(
            *[connection.check() for _ in range(8)], connection.publish([outgoing("orders")])
        )
        assert (answers, client.xlen("orders")) == ([None], 1)
        assert all(one.ok for one in checks)


async def test_an_idle_connection_that_answers_is_kept_and_a_busy_one_is_not_tested(own_redis, client, monkeypatch):
    monkeypatch.setattr("streamfw_redis.client._HEALTH_CHECK_SECONDS", 600)
    async with broker_of(own_redis, health_check_interval=300).connect() as connection:
        client.config_resetstat()
        (await connection._client.socket()).last_received_at -= 301
        for _ in range(3):
            assert await connection.publish([outgoing("orders")]) == [None]
        assert (calls(client)["hello"], client.info()["total_connections_received"]) == (1, 0)


@pytest.mark.parametrize("code", ["CROSSSLOT", "ERR CROSSSLOT"])
def test_shards_behind_a_proxy_are_refused_with_the_remedy(code):
    error = translate_error(f"{code} Keys in request don't hash to the same slot", "Redis")
    assert (type(error), "NoCluster" in str(error)) == (BrokerRefused, True)


async def test_a_unix_socket(services_directory):
    with TemporaryDirectory() as short, redis.own(services_directory, unixsocket=f"{short}/Redis.sock") as server:
        async with RedisBroker(f"unix://:{server.password}@{short}/Redis.sock?db=2").connect() as connection:
            assert await connection.publish([outgoing("orders")]) == [None]
        with server.client() as client:
            assert list(client.info("keyspace")) == ["db2"]


def test_the_constants_of_the_module_ssl():
    assert RedisBroker("rediss://h", ssl_cert_reqs=ssl.CERT_NONE)._settings.ssl_cert_reqs == "none"


def test_one_address_for_each_database():
    assert RedisBroker("rediss://me:x@LOCALHOST?lease=5").address() == RedisBroker("redis://127.0.0.1:6379/0").address()
    assert RedisBroker("redis://h/1").address() == RedisBroker("redis://h", db=1).address() == "redis://h:6379/1"


async def test_refused_logins(own_redis):
    place = f"127.0.0.1:{own_redis.port}"
    for url in (f"redis://:s3cret@{place}", f"redis://{place}", f"redis://me:s3cret@{place}", f"{own_redis.url}/99"):
        with pytest.raises(BrokerRefused, match=r"refuses the login|DB index") as error:
            async with RedisBroker(url).connect():
                pass
        assert "s3cret" not in repr(error.value)
        assert error.value.__context__ is None


async def test_a_user_without_a_password_logs_in(own_redis, client):
    client.execute_command("ACL SETUSER shop on nopass ~* +@all")
    async with RedisBroker(f"redis://shop:@127.0.0.1:{own_redis.port}").connect() as connection:
        assert await connection.publish([outgoing("orders")]) == [None]


@pytest.mark.parametrize("further", ["refused", "unanswered"])
async def test_commands_share_the_open_connection_if_no_further_one_opens(own_redis, client, further):
    passwords = [own_redis.password]

    async def password():
        if passwords:
            return passwords.pop()
        return "wrong" if further == "refused" else await asyncio.Future()

    broker = RedisBroker(f"redis://127.0.0.1:{own_redis.port}", password=password, connect_timeout=600)
    async with broker.connect() as connection:
        assert all(one.ok for one in await asyncio.gather(*[connection.check() for _ in range(8)]))


async def test_a_password_that_changes(own_redis, client, tmp_path):
    (file := tmp_path / "password").write_text(own_redis.password + "\n")
    async with RedisBroker(f"redis://127.0.0.1:{own_redis.port}/3", password_file=str(file)).connect() as connection:
        client.config_set("requirepass", "rotated")
        client.client_kill_filter(_type="normal")

        async def refused():
            return type((await connection.publish([outgoing("orders")]))[0]) is Unavailable

        await eventually(refused)
        assert "refuses the login" in connection.locked_out()
        file.write_text("rotated")
        assert await connection.publish([outgoing("orders")]) == [None]
        assert connection.locked_out() is None
    assert list(client.info("keyspace")) == ["db3"]


async def test_tls(services_directory, tmp_path):
    make_certificates(tmp_path)
    own = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=me -keyout me.key -out me.crt"
    subprocess.run(["openssl", *own.split()], cwd=tmp_path, check=True, capture_output=True)
    files = {"tls_cert_file": "server.crt", "tls_key_file": "server.key", "tls_ca_cert_file": "me.crt"}
    with redis.own(services_directory, **{name: tmp_path / file for name, file in files.items()}) as server:
        url, ca = server.url.replace("redis:", "rediss:"), str(tmp_path / "ca.crt")
        ours = {"cert": str(tmp_path / "me.crt"), "key": str(tmp_path / "me.key")}
        with pytest.raises(BrokerRefused, match="its certificate is not trusted"):
            async with RedisBroker(url, **ours).connect():
                pass
        async with RedisBroker(url, ca=ca, **ours).connect() as connection:
            await connection.publish([outgoing("orders", b"x")])
            source = await connection.open(Subscription("orders"))
            assert [one.body for one in await source.fetch(1, 1000)] == [b"x"]
        url += "?ssl_certfile={cert}&ssl_keyfile={key}".format(**ours)
        for option in (f"ssl_ca_certs={ca}", "ssl_cert_reqs=none", "ssl_cert_reqs=CERT_NONE"):
            assert await warnings_of(f"{url}&{option}") == ["appendfsync is everysec"]
        misnamed = url.replace("127.0.0.1", "127.1") + f"&ssl_ca_certs={ca}"
        with pytest.raises(BrokerRefused, match="ssl_check_hostname=false"):
            await warnings_of(misnamed)
        await warnings_of(f"{misnamed}&ssl_check_hostname=false")
        with pytest.raises(BrokerRefused, match="not trusted"):
            await warnings_of(f"{url}&ssl_cert_reqs=optional")


async def warnings_of(url, *subscriptions):
    async with RedisBroker(url).connect() as connection:
        return [warning.split(":")[0] for warning in await connection.expect(subscriptions)]


async def test_the_documented_permissions_are_enough(own_redis, client):
    page = (Path(__file__).parents[3] / "docs/brokers/redis.md").read_text()
    client.execute_command(*re.search(r"^ACL SETUSER .*", page, re.M)[0].split())
    app = App(name="shop", broker=RedisBroker(f"redis://shop:PASSWORD@127.0.0.1:{own_redis.port}", poll=0.05))
    seen = []

    @app.subscriber("orders", attempts=2)
    async def ship(number: int):
        seen.append(number)
        return Retry(0.01) if number else "done"

    @app.subscriber(Channel("prices"))
    async def note(number: int):
        seen.append(number)

    async with app.running():
        assert await app.request("orders", 0, str, timeout=60) == "done"
        await app.publish("orders", 1, delay=0.01)
        await app.publish("prices", 2)
        letters = await app.connection().dead_letters("orders.dead")
        await eventually(letters.list)
        await eventually(lambda: sorted(seen) == [0, 1, 1, 2])
        assert len(await app.connection().queues()) == 3
        assert await letters.requeue() == 1
        with pytest.raises(Rejected, match=r"can't access|permissions"):
            await app.publish("forbidden", 1)
        answers = await app.connection().publish([outgoing(name) for name in ("orders.dead", "forbidden") * 2])
        assert [type(answer) for answer in answers] == [type(None), Rejected] * 2
    assert {entry["object"] for entry in client.acl_log()} == {"config|get", "forbidden"}
    assert not list(client.scan_iter("*streamfw.reply*"))
    client.execute_command("ACL SETUSER default resetkeys ~orders")
    async with broker_of(own_redis).connect() as connection:
        assert type((await connection.publish([outgoing("orders")]))[0]) is Unavailable, "no message is at fault"
        client.execute_command("ACL SETUSER default allkeys -xadd")
        (inside_script,) = await connection.publish([outgoing("orders")])
    assert [never_succeeds(error) for error in (answers[1], inside_script)] == [False, False]
    assert "permissions" in str(inside_script)


async def test_a_full_server_blocks_publishers_and_lets_consumers_drain(own_redis, client):
    async with member(own_redis, dead_letter="orders.dead") as one:
        await one.send("orders", *numbered(3))
        client.config_set("maxmemory", 1)
        (error,) = await one.connection.publish([outgoing("orders")])
        assert type(error) is Blocked and "maxmemory" in str(error)
        assert not (await one.connection.check()).ok
        first, second, third = await one.take(3)
        assert await one.settle([first], Retry(0.01)) + await one.settle([second], DeadLetter("no")) == []
        await one.acknowledge([third, *await one.take(1)])
        assert client.xlen("orders") == 0


@pytest.mark.sampled
@pytest.mark.parametrize("threads", [False, True])
async def test_handlers_that_publish_drain_a_full_server(own_redis, client, threads):
    async def forward(number: int) -> int:
        return number

    def forward_in_a_thread(number: int, copies: Annotated[SyncPublisher[int], "copies"]) -> None:
        copies.publish(number)

    options = {} if threads else {"publishes": "copies"}
    handler = subscriber("orders", attempts=1, workers=4, **options)(forward_in_a_thread if threads else forward)
    for number in range(180):
        client.xadd("orders", {"body": number})
    client.config_set("maxmemory", 1)
    async with App(handler, name="default", broker=broker_of(own_redis, trim=True)).running() as app:
        await eventually(lambda: client.xlen("orders") == 0)
        with pytest.raises(Blocked):
            await app.publish("copies", 0)
    assert (client.xlen("copies"), client.xlen("orders.dead")) == (180, 0)


async def test_handlers_cannot_fill_a_full_server_without_end(own_redis, client):
    accepted, refused = [], []

    @subscriber("orders")
    async def multiply(number: int, copies: Annotated[Publisher[bytes], "copies"]) -> None:
        try:
            while len(accepted) < 100:
                accepted.append(await copies.publish(bytes(2**20)))
        except Blocked as error:
            refused.append(error)

    client.xadd("orders", {"body": 1})
    client.config_set("maxmemory", 1)
    async with App(multiply, name="default", broker=broker_of(own_redis, trim=True)).running():
        await eventually(lambda: client.xlen("orders") == 0)
    assert refused and 1 <= len(accepted) <= 17


async def test_a_demoted_primary_is_an_outage(own_redis, client, services_directory):
    with redis.own(services_directory) as primary:
        async with member(own_redis) as one:
            await one.send("orders", b"x")
            client.replicaof("127.0.0.1", primary.port)  # which refuses it, so its data stays
            (error,) = await one.connection.publish([outgoing("orders")])
            assert type(error) is Blocked and "it is a replica" in str(error)
            await one.expect_nothing(0)
            client.replicaof("NO", "ONE")
            await one.acknowledge(await one.take(1))


async def test_a_key_of_another_type_fails_alone(own_redis, client):
    client.set("cache", "value")
    async with broker_of(own_redis).connect() as connection:
        names = ["orders", "cache", "streamfw:names", "orders"]
        answers = await connection.publish([outgoing(name) for name in names])
        assert [type(answer) for answer in answers] == [type(None), Rejected, Rejected, type(None)]
        assert type((await connection.publish([outgoing("cache", delay=5)]))[0]) is Rejected
        with pytest.raises(BrokerRefused, match="use another name or another database"):
            await connection.open(Subscription("cache"))


@pytest.mark.parametrize("limit", ["proto-max-bulk-len", "client-query-buffer-limit"])
async def test_a_body_above_the_limit_of_the_server_fails_alone(own_redis, client, limit):
    client.config_set(limit, "2mb")
    client.execute_command("ACL SETUSER default -config")
    sizes = [1, 3 * 2**20, 2**20, 2 * 2**20 + 1, 2, 12 * 2**20, 3]
    async with broker_of(own_redis).connect() as connection:
        answers = await connection.publish([outgoing("orders", bytes(size)) for size in sizes])
    assert [type(answer) for answer in answers] == [type(None), TooLarge] * 3 + [type(None)]
    assert limit in str(answers[1])
    assert [len(fields[b"body"]) for _, fields in client.xrange("orders")] == sizes[::2]


async def test_a_large_body_on_a_broken_connection_is_not_too_large(own_redis, client):
    async with broker_of(own_redis).connect() as connection:
        await connection.publish([outgoing("orders")])
        client.client_pause(600_000, all=False)
        publishing = asyncio.create_task(connection.publish([outgoing("orders", bytes(2**21))]))
        await eventually(lambda: client.info("clients")["blocked_clients"])
        client.client_kill_filter(_type="normal")
        assert type((await publishing)[0]) is OutcomeUnknown


@pytest.mark.parametrize("state", ["READONLY", "OOM", "MISCONF", "NOREPLICAS"])
async def test_operators_can_look_while_the_server_takes_no_writes(own_redis, client, state):
    async with member(own_redis, dead_letter="orders.dead") as one:
        await one.send("orders", *numbered(3))
        first, second = await one.take(2)
        assert await one.settle([first], Retry(3600)) + await one.settle([second], DeadLetter("no")) == []
    if state == "READONLY":
        client.replicaof("127.0.0.1", own_redis.port)
    elif state == "MISCONF":
        (own_redis.home / "dump.rdb").mkdir()
        client.config_set("save", "3600 1")
        client.bgsave()
        await eventually(lambda: client.info("persistence")["rdb_last_bgsave_status"] == "err")
    else:
        client.config_set("maxmemory" if state == "OOM" else "min-replicas-to-write", 1)
    async with broker_of(own_redis).connect() as connection:
        group = Subscription("orders")
        assert [(queue.waiting, queue.delayed) for queue in await connection.queues()] == [(1, 1), (1, 0)]
        assert (len(await connection.peek(group)), len(await connection.retries(group))) == (2, 1)
        assert len(await (await connection.dead_letters("orders.dead")).list()) == 1
        assert state in (await connection.check()).detail
        assert type((await connection.publish([outgoing("orders")]))[0]) is Blocked


async def test_scripts_use_only_the_keys_that_they_declare(own_redis, client):
    with client.monitor() as monitor:
        async with member(own_redis, "other", ordered_by="key") as other, member(own_redis, dead_letter="dead") as one:
            await one.send("orders", b"x", b"y", bytes(70_000))
            await one.send("orders", b"later", delay=0.01)
            taken, (held,) = await one.take(4), await other.take(1)
            await other.source.reader.table.store_attempts([held])
            for entry, outcome in zip(taken, (Retry(3600), DeadLetter("no"), RELEASE, ACK), strict=True):
                await one.settle([entry], outcome)
            await one.connection.queues()
            await one.connection.peek(group := one.source.subscription)
            await one.connection.retry_now(group, [(await one.connection.retries(group))[0].message_id])
            await (await one.connection.dead_letters("dead")).requeue()
            await one.connection.withdraw("orders", "other")
            client.flushall()
            await one.source.reopen()
        client.echo("end")
        declared, used = set(), set()
        while (line := monitor.connection.read_response()) and b'"ECHO"' not in line:
            command, *words = re.findall(rb'"((?:[^"\\]|\\.)*)"', line)
            if command in (b"EVAL", b"EVALSHA"):
                declared = set(words[2 : 2 + int(words[1])])
            elif b" lua]" in line and command not in (b"TIME", b"PUBSUB"):
                keys = {key.encode() for key in client.command_getkeys(command, *words)}
                assert keys <= declared, line
                used |= keys
    assert len(used) >= 16


async def test_a_publisher_learns_whether_its_message_was_sent(own_redis):
    async with Proxy.to_tcp("127.0.0.1", own_redis.port) as proxy:
        broker = RedisBroker(own_redis.url_at(proxy.port), command_timeout=600)
        async with broker.connect() as connection:
            proxy.black_hole()
            publishing = asyncio.create_task(connection.publish([outgoing("orders")]))
            await eventually(lambda: not connection._client._idle_sockets)
            await proxy.refuse()
            proxy.cut()
            assert type((await publishing)[0]) is OutcomeUnknown
            assert type((await connection.publish([outgoing("orders")]))[0]) is Unavailable
