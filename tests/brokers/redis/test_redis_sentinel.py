"""Real sentinels: logins, TLS, and failovers under traffic."""

import asyncio
import itertools
import signal
import subprocess
from contextlib import ExitStack, contextmanager, suppress

import pytest
from redis import ResponseError

from streamfw import App
from streamfw.errors import BrokerRefused, PublishError
from streamfw.testing.conformance._kit import outgoing
from streamfw_redis import Channel, RedisBroker
from tests.helpers import eventually
from tests.services import redis
from tests.services._certificates import make_certificates


@contextmanager
def sentinel_of(primary, directory, **settings):
    """It starts no failover by itself, however slow the machine is."""
    watched = {
        "monitor": f"127.0.0.1 {primary.port} 1",
        "auth-pass": primary.password,
        "down-after-milliseconds": 10**6,
    }
    settings |= {f"sentinel {name}": f"shop {value}" for name, value in watched.items()}
    with redis.own(directory, **settings) as sentinel:
        yield sentinel


async def publish_one(url, **options):
    async with RedisBroker(url, **options).connect() as connection:
        assert await connection.publish([outgoing("orders")]) == [None]


async def test_logins_and_mistakes(own_redis, client, services_directory):
    with sentinel_of(own_redis, services_directory) as sentinel, redis.own(services_directory) as gone:
        gone.kill()
        ours, theirs, place = own_redis.password, sentinel.password, f"127.0.0.1:{sentinel.port}"
        celery = f"sentinel://:{ours}@127.0.0.1:{gone.port}/2;sentinel://:{ours}@{place}/2"
        await publish_one(celery, master_name="shop", sentinel_password=lambda: theirs)
        assert list(client.info("keyspace")) == ["db2"]
        for url, says in [
            (f"redis+sentinel://:{ours}@{place}/shop", "sentinel_password"),
            (f"redis+sentinel://:{ours}@{place}/shop?sentinel_password={ours}", "sentinel_password"),
            (f"redis+sentinel://:{theirs}@{place}/shop?sentinel_password={theirs}", "check username and password"),
            (f"redis+sentinel://:{ours}@{place}/ship?sentinel_password={theirs}", "does not know that name"),
            (f"redis+sentinel://127.0.0.1:{own_redis.port}/shop?sentinel_password={ours}", "is no sentinel"),
            (sentinel.url, "is a sentinel"),
        ]:
            with pytest.raises(BrokerRefused, match=says) as error:
                await publish_one(url)
            assert ours not in str(error.value) and theirs not in str(error.value)


async def test_tls(services_directory, tmp_path):
    make_certificates(tmp_path)
    files = {"tls_cert_file": "server.crt", "tls_key_file": "server.key", "tls_ca_cert_file": "ca.crt"}
    tls = {name: tmp_path / file for name, file in files.items()} | {"tls_auth_clients": "no"}
    with (
        redis.own(services_directory, **tls) as primary,
        sentinel_of(primary, services_directory, **tls, tls_replication="yes") as secure,
        sentinel_of(primary, services_directory) as plain,
    ):
        login, ca = f":{primary.password}@127.0.0.1", tmp_path / "ca.crt"
        await publish_one(f"rediss+sentinel://{login}:{secure.port}/shop?ca={ca}", sentinel_password=secure.password)
        celery = f"sentinel://{login}:{plain.port}?master_name=shop&ssl_cert_reqs=none"
        await publish_one(celery, sentinel_password=plain.password, sentinel_tls=False)


@pytest.mark.parametrize("name", ["IP:127.0.0.1", "DNS:localhost", "DNS:other"])
async def test_a_certificate_needs_the_announced_address_or_a_host_of_the_url(services_directory, tmp_path, name):
    cert, key = tmp_path / "cert", tmp_path / "key"
    request = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=primary -addext subjectAltName={name}"
    subprocess.run([*request.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    tls = {"tls_cert_file": cert, "tls_key_file": key, "tls_auth_clients": "no"}
    with redis.own(services_directory, **tls) as primary, sentinel_of(primary, services_directory) as sentinel:
        url = f"rediss+sentinel://:{primary.password}@localhost:{sentinel.port}/shop?sentinel_tls=false"
        with pytest.raises(BrokerRefused, match="set ca="):
            await publish_one(url, sentinel_password=sentinel.password)
        trusting = publish_one(url, sentinel_password=sentinel.password, ca=str(cert))
        if name == "DNS:other":
            with pytest.raises(BrokerRefused, match="mismatch"):
                await trusting
        else:
            await trusting


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["killed", "frozen", "replaced", "demoted"])
async def test_a_failover_under_traffic(services_directory, fault, caplog):
    with ExitStack() as stack:
        old = stack.enter_context(redis.own(services_directory, repl_diskless_sync_delay=0))
        login = {"requirepass": old.password, "masterauth": old.password}
        new = stack.enter_context(redis.own(services_directory, replicaof=f"127.0.0.1 {old.port}", **login))
        new.password = old.password
        at_old, at_new = stack.enter_context(old.client()), stack.enter_context(new.client())
        await eventually(lambda: at_new.info("replication")["master_link_status"] == "up")
        sentinel = stack.enter_context(sentinel_of(old, services_directory))
        at_sentinel = stack.enter_context(sentinel.client())
        await eventually(lambda: [one for one in at_sentinel.sentinel_slaves("shop") if one["runid"]])

        # No timeout helps the app to notice the failover.
        url = f"redis+sentinel://:{old.password}@127.0.0.1:{sentinel.port}/shop?command_timeout=600&connect_timeout=600"
        app = App(broker=RedisBroker(url, sentinel_password=sentinel.password, lease=5, poll=0.1))
        accepted, handled, in_order, heard = [], set(), [], set()

        @app.subscriber("orders", group="any", workers=4)
        async def ship(number: int) -> None:
            handled.add(number)

        @app.subscriber("orders", group="ordered", ordered_by="key")
        async def book(number: int) -> None:
            in_order.append(number)

        @app.subscriber(Channel("prices"))
        async def note(number: int) -> None:
            heard.add(number)

        async def traffic():
            for number in itertools.count():
                with suppress(PublishError):
                    await app.publish("orders", number, key="k")
                    accepted.append(number)
                    await app.publish("prices", number)
                await asyncio.sleep(0.01)

        def fail_over():
            with suppress(ResponseError):  # the sentinel does not know enough of the replica yet
                return at_sentinel.execute_command("SENTINEL FAILOVER shop")

        async with app.running():
            publishing = asyncio.create_task(traffic())
            stack.callback(publishing.cancel)
            await eventually(lambda: len(handled) > 10 and heard)
            if fault == "killed":
                old.kill()
                at_sentinel.execute_command("SENTINEL SET shop down-after-milliseconds 1000 failover-timeout 3000")
            elif fault == "frozen":
                old.process.send_signal(signal.SIGSTOP)
            elif fault == "demoted":
                at_old.replicaof("127.0.0.1", new.port)
            if fault != "killed":
                await eventually(fail_over)
            await eventually(lambda: f"has moved to 127.0.0.1:{new.port}" in caplog.text)
            first = len(accepted) + 1  # the answer for one may have arrived just before
            await eventually(lambda: len(accepted) > first + 20 and max(heard) > accepted[first])
            publishing.cancel()
            safe = set(accepted)
            await eventually(lambda: safe <= handled and safe <= set(in_order))
            assert [one for one in dict.fromkeys(in_order) if one in safe] == sorted(safe)
            assert (await app.connection().check()).ok
        assert at_new.xinfo_stream("orders")["entries-added"] >= len(safe)
        assert not at_new.exists("orders.dead")
        assert old.password not in caplog.text and sentinel.password not in caplog.text
