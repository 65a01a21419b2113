"""What a message keeps until its dead letter is requeued, and which letters an operator's call takes."""

from collections import Counter, defaultdict

from streamfw import App, Backoff, Batch, Message, Router
from streamfw.administration import Administration
from streamfw.brokerkit.sql import administration
from streamfw.brokerkit.sql.database import chunks
from streamfw.message import ERROR, ERROR_TYPE, EXPIRES, ORIGIN, ORIGIN_ATTEMPT, ORIGIN_GROUP
from tests.helpers import eventually
from tests.local_brokers import add_groups, waiting

SENT = [  # id, body, key, header, correlation id
    ("first", b"one", "ada", b"acme", "cart"),
    ("0", b"", "", b"", "0"),
    ("third", b"\xff", None, b"\xfe", None),
]
SUBSCRIBERS = {
    "plain": {"workers": 3},
    "ordered": {"ordered_by": "key"},
    "transactional": {"transactional": "default"},
    "batch": {"batch": Batch(3)},
}


def content(message):
    return message.message_id, message.body, message.key, message.headers.raw("tenant"), message.correlation_id


async def listed(app, name, count):
    letters = await Administration.of(app.connection()).dead_letters(name)

    async def has_all():
        return len(await letters.list()) == count

    await eventually(has_all)
    return letters


async def test_a_message_stays_whole_through_retry_letter_and_requeue(local_url):
    seen = defaultdict(list)
    refunded = defaultdict(list)

    async def fail(message: Message) -> Exception:
        seen[message.name, message.attempt].append(content(message))
        return LookupError(f"no {message.message_id}")

    async def fail_all(messages: list[Message]) -> list[Exception]:
        return [await fail(message) for message in messages]

    async def refund(letter: Message) -> None:
        refunded[letter.headers[ORIGIN]].append(content(letter))

    router = Router(attempts=2, backoff=Backoff(first=0.001), on_dead_letter=refund)
    for name, options in SUBSCRIBERS.items():
        router.subscriber(name, **options)(fail_all if "batch" in options else fail)

    async with App(router, name="shop", broker=local_url).running() as app:
        for name in SUBSCRIBERS:
            await add_groups(app, name, "other")
            for priority, (message_id, body, key, tenant, cart) in enumerate(SENT):
                options = {"message_id": message_id, "key": key, "headers": {"tenant": tenant}, "correlation_id": cart}
                await app.publish(name, body, priority=-priority, expires=3600, **options)
        letters = {name: await listed(app, f"{name}.dead", len(SENT)) for name in SUBSCRIBERS}
        await app.pause(fail)
        await app.pause(fail_all)

        for name in SUBSCRIBERS:
            for stage in (seen[name, 1], seen[name, 2], refunded[name], map(content, await letters[name].list())):
                assert Counter(stage) == Counter(SENT), name
            for letter in await letters[name].list():
                facts = [letter.headers[one] for one in (ORIGIN, ORIGIN_GROUP, ORIGIN_ATTEMPT, ERROR_TYPE)]
                assert facts == [name, "shop", "2", "LookupError"]
                assert f"no {letter.message_id}" in letter.headers[ERROR]

            assert await letters[name].requeue() == len(SENT)
            requeued = await waiting(app, name, "shop")
            assert [content(one) for one in requeued] == SENT[::-1], f"{name}: by priority"
            assert not any(header in one.headers for one in requeued for header in (ERROR, ORIGIN, EXPIRES))
            assert len(await waiting(app, name, "other")) == len(SENT)


async def test_a_call_takes_only_the_letters_that_it_names(local_url, monkeypatch):
    monkeypatch.setattr(administration, "chunks", lambda items, size=None: chunks(items, 2))

    async def fail(number: int) -> None:
        raise LookupError

    async def ids(letters, **options):
        return "".join(one.message_id for one in await letters.list(**options))

    router = Router(attempts=1)
    router.subscriber("orders")(fail)
    router.subscriber("returns")(fail)
    async with App(router, name="shop", broker=local_url).running() as app:
        await add_groups(app, "orders.dead", "archive", "audit")
        for message_id in "abcdefghi":
            await app.publish("orders", 1, message_id=message_id)
            await app.publish("returns", 1, message_id=message_id)
        letters = await listed(app, "orders.dead", 9)
        neighbours = await listed(app, "returns.dead", 9)
        await app.pause(fail)

        assert await ids(letters, limit=3) == (await ids(letters))[:3]
        assert (await letters.purge([]), await letters.requeue([])) == (0, 0)
        assert await letters.purge(["b", "d", "f", "unknown"]) == 3
        assert await letters.requeue(["c", "e", "g"]) == 3
        assert sorted(await ids(letters)) == ["a", "h", "i"]
        assert await letters.purge() == 3
        assert await ids(letters) == ""
        assert sorted(one.message_id for one in await waiting(app, "orders", "shop")) == ["c", "e", "g"]
        assert len(await ids(neighbours)) == 9
