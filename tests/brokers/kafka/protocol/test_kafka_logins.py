"""Secrets that change, tokens, and sessions that expire, on the real server."""

import asyncio
import base64
import json
import logging
import time

import pytest
from confluent_kafka import admin

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused, BrokerUnavailable, Unavailable
from streamfw_kafka import KafkaBroker
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.protocol.link import Link
from tests.brokers.kafka.kafka_apps import QUICK, all_committed, app_of, fill, filled, topic
from tests.brokers.kafka.kafka_cut import cut_everything
from tests.brokers.kafka.kafka_kit import desk, login_url, new_name, read
from tests.helpers import eventually
from tests.services._certificates import make_certificates


def token(lasts=600):
    parts = {"alg": "none"}, {"sub": "shop", "iat": time.time() - 900, "exp": time.time() + lasts}
    return "".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") + "." for part in parts)


async def set_password(kafka, user, password):
    client = admin.AdminClient({"bootstrap.servers": kafka.bootstrap})
    kind = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_256, 4096)
    done = client.alter_user_scram_credentials([admin.UserScramCredentialUpsertion(user, kind, password.encode())])
    await asyncio.to_thread(done[user].result)

    async def accepted():
        async with desk(f"kafka://{user}:{password}@{kafka.sasl}/?sasl=SCRAM-SHA-256") as it:
            try:
                return await it.cluster.nodes.discover()
            except BrokerRefused:
                return None

    await eventually(accepted)


@pytest.mark.cases("repetition", mechanism=["SCRAM-SHA-512", "OAUTHBEARER"])
@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512", "OAUTHBEARER"])
async def test_a_connection_outlives_its_session(kafka, mechanism, caplog):
    caplog.set_level(logging.DEBUG, "aiokafka")
    login, given = kafka.logins.get(mechanism), []

    async def secret():
        given.append(login.password if login else token())
        return given[-1]

    options = {"username": login.user} if login else {"sasl_extensions": "logicalCluster=lkc-1, identityPoolId=p"}
    async with desk(f"kafka://{kafka.expiring}", sasl=mechanism, password=secret, **options) as it:
        await it.cluster.topic_names()
        link, before = await it.cluster.nodes.connection(1, "asking"), len(given)
        await asyncio.sleep(2.1)
        await asyncio.gather(*(it.cluster.topic_names(fresh=True) for _ in range(3)))
        assert link.connected() and len(given) > before
    assert not any(one[:16] in caplog.text for one in given)


async def test_an_expired_token_is_refused_at_the_start(kafka):
    expired = token(-300)
    with pytest.raises(BrokerRefused, match=r"the token was refused.*invalid_token") as raised:
        async with KafkaBroker(f"kafka://{kafka.expiring}/?sasl=OAUTHBEARER", password=expired).connect():
            pass
    assert expired not in str(raised.value)


@pytest.mark.parametrize("option", ["PASSWORD", "PASSWORD_FILE"])
async def test_a_token_from_the_configuration(kafka, tmp_path, monkeypatch, option):
    (file := tmp_path / "token").write_text(f"\ufeff{token()}\r\n")
    given = {"URL": f"kafka://{kafka.expiring}", "SASL": "OAUTHBEARER", "MAX_REQUEST": "1046528", "MAX_IDLE": "180"}
    for name, value in (given | {option: token() if option == "PASSWORD" else str(file)}).items():
        monkeypatch.setenv(f"STREAMFW_BROKERS__DEFAULT__{name}", value)
    async with (app := App()).running():
        await app.publish(name := await topic(kafka), 1)
    assert len(await read(kafka, name)) == 1


async def test_a_failing_function_is_named(kafka):
    with pytest.raises(BrokerUnavailable, match="the function of password= raised ZeroDivisionError"):
        async with KafkaBroker(f"kafka://me@{kafka.sasl}/?sasl=PLAIN", password=lambda: 1 / 0).connect():
            pass


@pytest.mark.repetition
@pytest.mark.parametrize("count", [40, pytest.param(200, marks=pytest.mark.repetition)])
@pytest.mark.parametrize("renews", [True, False])
async def test_expiring_sessions_make_no_dead_letters(kafka, monkeypatch, renews, count):
    if not renews:  # then the server closes the connections
        monkeypatch.setattr(Link, "is_ready", True)
    name, out, group = await filled(kafka, count), await topic(kafka), new_name()

    @subscriber(name, transactional=True, attempts=1, publishes=out)
    async def copy(number: int) -> int:
        await asyncio.sleep(3 / count)
        return number

    broker = KafkaBroker(login_url(kafka.expiring, kafka.logins["PLAIN"]), **QUICK)
    async with App(copy, name=group, brokers={"default": broker}).running():
        await all_committed(kafka, name, group)
    assert await read(kafka, f"{name}.dead") == []
    assert sorted(int(record.value) for record in await read(kafka, out)) == list(range(count))


async def test_an_outage_of_a_publish_in_a_transaction_uses_no_attempt(kafka, monkeypatch):
    name, out, group = await filled(kafka, 1), await topic(kafka), new_name()
    attempts, ensure = [], Cluster.ensure_topic

    async def away_at_first(self, name, create=True):
        if name == out and len(attempts) == 1:
            raise TimeoutError
        return await ensure(self, name, create)

    @subscriber(name, transactional=True, attempts=1, publishes=out)
    async def copy(number: int) -> int:
        attempts.append(number)
        return number

    monkeypatch.setattr(Cluster, "ensure_topic", away_at_first)
    async with app_of(kafka, copy, name=group).running():
        await all_committed(kafka, name, group)
    assert attempts == [0, 0] and await read(kafka, f"{name}.dead") == []


@pytest.mark.sampled
@pytest.mark.parametrize("transactional", [False, True])
async def test_an_app_waits_for_the_new_password(kafka, tmp_path, transactional):
    name, out, user, file = await filled(kafka, 1), await topic(kafka), new_name("user"), tmp_path / "password"
    await set_password(kafka, user, "f1rst")
    file.write_text("f1rst\n")

    @subscriber(name, transactional=transactional, attempts=1, publishes=out)
    async def copy(number: int) -> int:
        return number

    broker = KafkaBroker(f"kafka://{user}@{kafka.expiring}/?sasl=SCRAM-SHA-256&password_file={file}", **QUICK)
    app = App(copy, name=user, brokers={"default": broker})
    async with app.running():
        await all_committed(kafka, name, user)
        await set_password(kafka, user, "sec0nd")
        await eventually(lambda: "check user, password" in str(app.health()))
        assert not app.health().ok and "f1rst" not in str(app.health())
        await fill(kafka, name, [b"1"])
        file.write_text("sec0nd\n")
        await all_committed(kafka, name, user)
        await eventually(lambda: app.health().ok)
    assert await read(kafka, f"{name}.dead") == []


async def test_a_publisher_waits_for_good_tls_files(kafka, tmp_path):
    name, ca = await topic(kafka), tmp_path / "trusted.crt"
    ca.write_bytes(kafka.ca.read_bytes())
    make_certificates(tmp_path)
    app = App(brokers={"default": KafkaBroker(f"kafka+tls://{kafka.tls}", ca=str(ca), publish_timeout=120)})
    async with app.running():
        await app.publish(name, 1)
        ca.unlink()
        cut_everything()
        publishing = asyncio.create_task(app.publish(name, 2))
        await eventually(lambda: "cannot be read" in str(app.health()))
        (tmp_path / "ca.crt").rename(ca)
        await eventually(lambda: "check ca=" in str(app.health()))
        ca.write_bytes(kafka.ca.read_bytes())
        await publishing
        await eventually(lambda: app.health().ok)


async def test_a_publish_that_gives_up_names_the_login(kafka):
    login = kafka.logins["PLAIN"]
    password = login.password
    async with desk(login_url(kafka.sasl, login), password=lambda: password, publish_timeout=0.5) as it:
        await it.cluster.nodes.discover()
        password = "wr0ng"
        with pytest.raises(BrokerUnavailable):
            await it.cluster.topic_names()
        (error,) = await it.publish(new_name(), b"1")
    assert type(error) is Unavailable and "check user, password" in str(error)


@pytest.mark.parametrize(
    ("query", "said"),
    [
        ("sasl=OAUTHBEARER", "without a token"),
        ("password=x", "a token needs sasl=OAUTHBEARER"),
        ("sasl=OAUTHBEARER&password_file=/missing/token", "cannot be read"),
        ("sasl=OAUTHBEARER&password=x&sasl_extensions=a=%01", "name=value,name=value"),
        ("sasl_extensions=a=b", "only sasl=OAUTHBEARER"),
        ("max_request=100", "from 32768"),
        ("max_idle=180000", "from 1 to 86400"),
        ("partitioner=consistent", "one of .*crc32"),
        ("reply_topic=a:b", "reply_topic='a:b'"),
    ],
)
def test_wrong_options(query, said):
    with pytest.raises(ValueError, match=said):
        KafkaBroker(f"kafka://127.0.0.1/?{query}")
