"""Requests over a reply topic. The conformance suite has the cases that all brokers share."""

import asyncio

import pytest

from streamfw import App, Message, subscriber
from streamfw.errors import BrokerRefused
from tests.brokers.kafka.kafka_apps import app_of, broker_of, topic
from tests.brokers.kafka.kafka_cut import cut_everything
from tests.brokers.kafka.kafka_kit import new_name, read


@pytest.mark.parametrize("transactional", [False, True])
async def test_processes_share_a_reply_topic(kafka, transactional):
    name, replies = await topic(kafka), await kafka.create_topic(new_name("streamfw.reply.shop"), 3)

    @subscriber(name, transactional=transactional)
    async def double(number: int) -> int:
        return 2 * number

    one, two = (app_of(kafka, reply_topic=replies, create_topics=False) for _ in range(2))
    async with app_of(kafka, double, name=new_name()).running(), one.running(), two.running():
        for n in range(3):
            asked = [
                app.request(name, n + k, int, correlation_id=str(n), timeout=60) for k, app in enumerate((one, two))
            ]
            assert await asyncio.gather(*asked) == [2 * n, 2 * n + 2]
        assert one.snapshot().brokers[0].late_replies == 0


async def test_each_app_has_its_own_reply_topic(kafka):
    name, prefix = await topic(kafka), new_name("shop")

    @subscriber(name)
    async def answer(number: int, message: Message) -> str:
        return message.reply_to

    reply_topics = []
    async with app_of(kafka, answer, name=new_name()).running():
        for app_name in (prefix, f"{prefix} ä", f"{prefix} ö"):
            async with app_of(kafka, name=app_name).running() as app:
                reply_topics.append(await app.request(name, 1, str, timeout=60))
    assert reply_topics[0] == f"streamfw.reply.{prefix}"
    assert [len(await read(kafka, reply_topic)) for reply_topic in reply_topics] == [1, 1, 1]


async def test_an_app_without_a_name_has_no_reply_topic(kafka):
    name = await topic(kafka)
    async with App(brokers={"default": broker_of(kafka)}).running() as app:
        with pytest.raises(BrokerRefused, match=r"without a name.*reply_topic="):
            await app.request(name, 1, int, timeout=1)
    assert await read(kafka, name) == []


async def test_a_reply_survives_a_cut(kafka):
    name = await topic(kafka)

    @subscriber(name)
    async def double(number: int) -> int:
        cut_everything()
        return 2 * number

    app = app_of(kafka, double, name=new_name())
    async with app.running():
        assert await app.request(name, 4, int, timeout=60) == 8


async def test_a_missing_reply_topic_fails_only_the_request(kafka):
    name, app = await topic(kafka), app_of(kafka, reply_topic=new_name("streamfw.reply.shop"), create_topics=False)
    async with app.running():
        with pytest.raises(BrokerRefused, match=r"request\(\) needs the topic 'streamfw.reply.shop"):
            await app.request(name, 1, int)
        assert app.health().ok
