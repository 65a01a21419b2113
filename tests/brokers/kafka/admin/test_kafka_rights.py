"""Commands of a user with narrow access rules, from whom the server hides groups and topics without an error."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from aiokafka import TopicPartition
from aiokafka.protocol.admin import CreateAclsRequest_v1, DescribeAclsRequest_v1
from aiokafka.protocol.api import Request

from streamfw import Retry, subscriber
from streamfw.administration.removal_context import RemovalContext
from streamfw.broker import Subscription
from streamfw.contracts.administration import Removal
from streamfw.contracts.logs import ONLY_FOR
from streamfw.errors import BrokerRefused, NotPutBack
from streamfw_kafka import KafkaBroker, Topic
from streamfw_kafka.admin.group_status import SELECTIVE_WORD
from streamfw_kafka.connection import KafkaConnection
from tests.brokers.kafka.admin.test_kafka_deadletters import bury, connected
from tests.brokers.kafka.kafka_apps import app_of, fill, topic
from tests.brokers.kafka.kafka_kit import new_name, read
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually
from tests.services import kafka as services
from tests.services.kafka import Kafka

pytestmark = pytest.mark.xdist_group("kafka rights")

KINDS = {"topic": 2, "group": 3, "cluster": 4}
OPERATIONS = {"Read": 3, "Write": 4, "Delete": 6, "Describe": 8, "DescribeConfigs": 10}
USERS = [f"user{number}" for number in range(20)]


class Grant(Request[CreateAclsRequest_v1]):
    API_KEY = 30

    def __init__(self, *rule: object) -> None:
        self._rule = rule

    def build(self, request_struct_class):
        return request_struct_class([self._rule])


class Find(Request[DescribeAclsRequest_v1]):
    API_KEY = 29

    def __init__(self, *rule: object) -> None:
        self._rule = rule

    def build(self, request_struct_class):
        return request_struct_class(*self._rule)


class Guarded:
    """A server whose plain listener has all rights. A user of its other listener has only those that it is granted."""

    def __init__(self, kafka: Kafka) -> None:
        self.kafka = kafka
        self.unused = list(USERS)


class User:
    """`kafka` is the server as this user reaches it."""

    def __init__(self, guarded: Guarded, root: KafkaConnection) -> None:
        self.name, self._root = guarded.unused.pop(), root
        self.kafka = replace(guarded.kafka, bootstrap=f"{self.name}:secret@{guarded.kafka.proxied}/?sasl=PLAIN")

    async def may(self, operations: str, kind: str, *names: str) -> None:
        for name in names:
            for operation in operations.split():
                rule = KINDS[kind], name, 3, f"User:{self.name}", "*", OPERATIONS[operation], 3
                answer = await self._root.cluster.nodes.send_request(Grant(*rule), "granting")
                assert [code for code, _ in answer.creation_responses] == [0]
                await eventually(partial(self._is_in_force, rule))

    async def _is_in_force(self, rule: tuple[object, ...]) -> bool:
        """The controller confirms a rule before the broker has it."""
        return bool((await self._root.cluster.nodes.send_request(Find(*rule), "finding a rule")).resources)

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[KafkaConnection]:
        async with KafkaBroker(self.kafka.url).connect() as connection:
            assert isinstance(connection, KafkaConnection)
            yield connection


@pytest.fixture(scope="module")
def server(services_directory: Path) -> Iterator[services.OwnKafka]:
    logins = " ".join(f'user_{name}="secret"' for name in USERS)
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        "broker.session.timeout.ms": "120000",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:SASL_PLAINTEXT",
        "listener.name.proxied.sasl.enabled.mechanisms": "PLAIN",
        "listener.name.proxied.plain.sasl.jaas.config": (
            f"org.apache.kafka.common.security.plain.PlainLoginModule required {logins};"
        ),
    }
    with services.own(services.ONE, services_directory, settings=settings) as own:
        yield own


@pytest.fixture(scope="module")
def guarded(server: services.OwnKafka) -> Guarded:
    return Guarded(server.facts)


@pytest.fixture
async def root(guarded: Guarded) -> AsyncIterator[KafkaConnection]:
    async with connected(guarded.kafka) as connection:
        yield connection


@pytest.fixture
async def user(server: services.OwnKafka, guarded: Guarded, root: KafkaConnection) -> AsyncIterator[User]:
    (proxy,) = server.proxies()
    async with proxy:
        yield User(guarded, root)


async def prices(guarded: Guarded, root: KafkaConnection, user: User, policy: str = "delete") -> tuple[str, str, str]:
    """Return a topic, the user's group and that of another team. The key "a" has a later record, and "b" has none."""
    kafka, ours, theirs = guarded.kafka, new_name("ours"), new_name("theirs")
    name = await topic(kafka, 1, cleanup_policy=policy)
    await kafka.create_topic(f"{name}.dead", 1)
    for key, price in ((b"a", b"1"), (b"b", b"2"), (b"a", b"3")):
        await fill(kafka, name, [price], key=key)
    await root.cluster.commit(ours, {TopicPartition(name, 0): (1, SELECTIVE_WORD)})
    await root.cluster.commit(theirs, {TopicPartition(name, 0): (1, "")})
    await bury(root, name, b"1", group=ours, key="a")
    await bury(root, name, b"2", group=ours, key="b", first=1)
    await user.may("Read Write", "topic", name, f"{name}.dead")
    await user.may("Read", "group", ours)
    return name, ours, theirs


async def values(guarded: Guarded, name: str) -> list[bytes]:
    return [record.value for record in await read(guarded.kafka, name)]


@pytest.mark.sampled
@pytest.mark.parametrize("may_list", [False, True])
async def test_the_letters_of_a_compacted_topic_stay(guarded: Guarded, root, user: User, may_list: bool) -> None:
    name, _, _ = await prices(guarded, root, user, "compact")
    await user.may("Delete DescribeConfigs", "topic", name, f"{name}.dead")
    if may_list:
        await user.may("Describe", "cluster", "kafka-cluster")
    async with user.connected() as on:
        with pytest.raises(NotPutBack, match=r"0 of 2 .* is compacted, .* groups that access rules may hide"):
            await (await on.dead_letters(f"{name}.dead")).requeue()
    assert await values(guarded, name) == [b"1", b"2", b"3"]


async def test_with_an_unknown_policy_no_later_record_is_replaced(guarded: Guarded, root, user: User, caplog) -> None:
    name, _, _ = await prices(guarded, root, user, "compact")
    await user.may("Delete", "topic", f"{name}.dead")
    async with user.connected() as on:
        with pytest.raises(NotPutBack, match=r"1 of 2 .* may be compacted \(grant DescribeConfigs"):
            await (await on.dead_letters(f"{name}.dead")).requeue()
    assert await values(guarded, name) == [b"1", b"2", b"3", b"2"]
    assert await values(guarded, f"{name}.dead") == [b"1"]
    assert f"if '{name}' is compacted, a requeued message replaces its original" in caplog.text


async def test_with_all_rights_and_one_group_no_later_record_is_replaced(guarded: Guarded, root, user: User) -> None:
    name, _, theirs = await prices(guarded, root, user, "compact")
    await root.forget_group(theirs)
    with pytest.raises(NotPutBack, match=r"1 of 2 .* is compacted"):
        await (await root.dead_letters(f"{name}.dead")).requeue()
    *_, last = await read(guarded.kafka, name)
    assert (last.offset, last.value, dict(last.headers).get(ONLY_FOR)) == (3, b"2", None)


async def test_other_letters_return_with_a_warning(guarded: Guarded, root, user: User, caplog) -> None:
    name, _, _ = await prices(guarded, root, user)
    await user.may("DescribeConfigs", "topic", name)
    async with user.connected() as on:
        letters = await on.dead_letters(f"{name}.dead")
        with pytest.raises(BrokerRefused, match="grant Delete on that topic"):
            await letters.requeue()
        assert await values(guarded, name) == [b"1", b"2", b"3"]
        await user.may("Delete", "topic", f"{name}.dead")
        assert await letters.requeue() == 2
    assert f"access rules may hide other groups of '{name}'" in caplog.text
    assert [ONLY_FOR in dict(record.headers) for record in await read(guarded.kafka, name)][3:] == [True, True]


async def test_status_shows_what_it_can_and_warns(guarded: Guarded, root, user: User, caplog) -> None:
    name, ours, _ = await prices(guarded, root, user)
    described = await topic(guarded.kafka, 1)
    await fill(guarded.kafka, described, [b"1"])
    await user.may("Describe", "topic", described)
    for _ in range(2):
        caplog.clear()
        async with user.connected() as on:
            found = {(one.name, one.group): (one.waiting, one.oldest is None) for one in await on.queues()}
            assert found == {(name, ours): (2, False), (f"{name}.dead", ""): (2, False), (described, ""): (1, True)}
            assert caplog.text.count("access rules may hide groups") == 1
            assert (await on.details())[0].problems
            assert await RemovalContext(on, Subscription(name, ours), None).has_other_groups() is None
        await user.may("Describe", "cluster", "kafka-cluster")  # lists all groups, but shows no offsets
    await user.may("Describe", "group", "*")
    caplog.clear()
    async with user.connected() as on:
        assert await RemovalContext(on, Subscription(name, ours), None).has_other_groups() is True
        assert await on.sees_all_groups()
    assert "may hide" not in caplog.text


async def test_a_hidden_queue_does_not_look_empty(guarded: Guarded, root, user: User) -> None:
    name, ours, theirs = await prices(guarded, root, user)
    secret = await topic(guarded.kafka, 1)
    await root.cluster.commit(ours, {TopicPartition(secret, 0): (0, "")})
    hidden = [
        Subscription(name, theirs),
        Subscription(secret, ours, dead_letter=f"{secret}.dead"),
        Subscription(name, ours, source=Topic(name, retry_topic=True)),
    ]
    async with user.connected() as on:
        unknown = {(one.name, one.group) for one in await on.queues(hidden) if one.waiting is None}
        assert unknown == {(name, theirs), (secret, ours), (f"{secret}.dead", ""), (name, ours)}
        for one in hidden[:2]:
            with pytest.raises(BrokerRefused, match="lacks a right"):
                await anext(on.remove(one, Removal()))
            with pytest.raises(BrokerRefused, match="lacks a right"):
                await on.peek(one)


async def test_hidden_dead_letters_count_as_remaining(guarded: Guarded, user: User, tmp_path, monkeypatch) -> None:
    name, group = await topic(guarded.kafka, 1), new_name("group")
    await user.may("Read", "topic", name)
    await user.may("Read", "group", group)
    (tmp_path / "hidden_letters.py").write_text(
        f"from streamfw import App, subscriber\n@subscriber({name!r})\nasync def handle(number: int): ...\n"
        f"app = App(handle, name={group!r})\n"
    )
    run = commands_on(user.kafka.url, tmp_path, monkeypatch, columns=250)
    code, out, _ = await asyncio.to_thread(run, "status", "--remaining", "--app", "hidden_letters:app")
    assert code == 1
    assert "does not tell this user whether dead letters wait" in out


async def test_forgetting_one_topic_keeps_the_positions_in_hidden_ones(guarded: Guarded, root, user: User) -> None:
    name, ours, _ = await prices(guarded, root, user)
    secret = TopicPartition(await topic(guarded.kafka, 1), 0)
    await root.cluster.commit(ours, {secret: (0, "")})
    await user.may("Delete", "group", ours)
    await user.may("Describe", "topic", f"{name}.{ours}.retry")
    async with user.connected() as on:
        assert await on.withdraw(name, ours) == 2
    assert await root.cluster.committed_offsets(ours) == {secret: 0}


@pytest.mark.long
async def test_a_subscriber_needs_only_the_rights_of_the_manual(guarded: Guarded, root, user: User, caplog) -> None:
    name, ours, _ = await prices(guarded, root, user)
    retry = await guarded.kafka.create_topic(f"{name}.{ours}.retry", 1)
    await user.may("Read Write", "topic", retry)

    @subscriber(Topic(name, retry_topic=True), attempts=2)
    async def handle(price: int) -> None:
        raise Retry(after=7200)

    async def both_wait() -> bool:
        return len(await values(guarded, retry)) == 2

    async with app_of(user.kafka, handle, name=ours, create_topics=False).running():
        await eventually(both_wait)
    assert "unknown without the right DescribeConfigs" in caplog.text
