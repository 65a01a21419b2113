"""``on_dead_letter=`` beside patterns that match the topics of its letters."""

from streamfw import App, DeadLetter, Message
from streamfw_kafka import Topic
from tests.helpers import eventually

from . import kafka_apps
from .kafka_kit import new_name


def test_no_pattern_joins_the_topic_at_which_letters_wait():
    """In the same group, it would take partitions from their handler, and commit past the letters."""
    assert Topic("all", pattern=".*orders").route("on-dead-letter.shop.orders") is None


async def test_a_pattern_reads_neither_topic_of_its_letters(kafka):
    name = new_name("p")
    for topic in (name, f"{name}.dead", f"on-dead-letter.{name}.{name}"):
        await kafka.create_topic(topic, 4)
    app = App(name=name, broker=kafka_apps.broker_of(kafka))
    runs, refunds, letters = [], [], []

    async def refund(order: int) -> None:
        refunds.append(order)

    @app.subscriber(Topic(name, pattern=rf".*{name}(\.dead)?"), on_dead_letter=refund)
    async def bill(message: Message) -> None:
        runs.append(message.name)
        raise DeadLetter("closed")

    @app.subscriber(f"{name}.dead", group=f"{name}-archive", dead_letter=None)
    async def archive(order: int) -> None:
        letters.append(order)

    async with app.running():
        for order in range(12):
            await app.publish(name, order, key=order)
            await eventually(lambda order=order: order in letters)
    assert set(runs) == {name} and set(refunds) == set(range(12))
