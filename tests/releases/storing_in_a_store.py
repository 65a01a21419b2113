"""Like `storing`, for what an app keeps in its store: ``storing_in_a_store.py NAME store|open STORE ARGUMENT..``.

If the first phase has a result, the second gets it as its input.
"""

import asyncio
import gc
import json
import sys

from streamfw import App, DeadLetter, Message, subscriber
from streamfw.jobs import Finished, Jobs, Progress
from streamfw.message import Outgoing
from streamfw.outbox import Outbox, Tracked
from tests.releases.storing import dead_letters_of, until

HOUR = 3600


class Detailed(Jobs):
    detailed = True  # since d5b3f259, it keeps the input and the history of each job


async def jobs(store, url, broker=None, *, sets=None):
    """Jobs that are done, dead, cancelled and waiting. A set of which half has ended, and one that has not begun.

    The first phase returns the ids of the sets, and the second gets them as `sets`.
    """
    records, handled = Detailed("work"), []

    @subscriber("work", workers=4)
    async def work(text: str, progress: Progress):
        if store and text.startswith("open"):
            await asyncio.Event().wait()  # until the drain gives the message back
        handled.append(text)
        progress.report({"of": text})
        return DeadLetter("no way") if text.startswith("dead") else text.upper()

    @subscriber("merge")
    async def merge(finished: Finished[str]):
        handled.append(f"end of {finished.value}")
        return [[await records.result(one, str) for one in finished.done], len(finished.failed)]

    async def publish_sets(*names):
        members = {"half": ["done 0", "open 1", "dead 2", "open 3"], "whole": ["whole 0", "whole 1"]}
        return [
            await records.publish_all("work", members[one], then="merge", value=one, unique_key=one) for one in names
        ]

    async def ended(set_id):
        members = (await records.get(set_id)).members
        return [members.get("done", 0), members.get("dead", 0)]

    async def states():
        return {id: (await records.get(id)).state for id in ("done", "dead", "cancelled", "waiting")}

    async def listed():
        from streamfw.jobs.listing import list_jobs  # the release lacks it

        page = await list_jobs(web.connection(records.store), name="work")
        return [one.id for one in page.jobs if one.id not in page.sets], len(page.sets)

    places = {"brokers": {"default": broker, "db": url}, "store": "db"} if broker else {"broker": url}
    options = {"name": "released", "components": [records], **places}
    worker = App(work, merge, drain_timeout=0.1, **options)
    web = App(outbox=Outbox(relay=False) if broker else None, **options)
    if store:
        async with worker.running():
            for text in ("done", "dead"):
                await worker.publish("work", text, message_id=text)
            sets = await publish_sets("half")
            while await ended(sets[0]) != [1, 1]:  # noqa: ASYNC110, only the store knows
                await asyncio.sleep(0.02)
        async with web.running():
            for text in ("cancelled", "waiting"):
                await web.publish("work", text, message_id=text)
            assert await records.cancel("cancelled")
            return sets + await publish_sets("whole")
    async with web.running():
        dead = await records.details("dead")
        found = {
            "states": await states(),
            "listed": await listed(),
            "result": await records.result("done", str),
            "progress": (await records.get("done")).progress,
            "error is kept": "no way" in (await records.get("dead")).error,
            "input and attempts": [dead.input and dead.input.decode(), len(dead.history)],
            "ended members": [await ended(one) for one in sets],
            "keys of sets hold": await publish_sets("half", "whole") == sets,
        }
    async with worker.running():
        found["results"] = [await records.result(one, str | list, timeout=90) for one in ("waiting", *sets)]
    return found | {"handled": sorted(handled)}


async def outbox(store, url, case):
    """Rows that are plain, delayed and unique. `case` says whose relay sends them."""
    handled, first = [], "memory://first"

    @subscriber("events", ordered_by="key")
    async def handle(text: str, message: Message):
        handled.append([text, message.message_id, message.key, message.headers.get("tenant")])

    def app(name, broker, *handlers, **options):
        brokers = {"default": broker, "db": url}
        return App(*handlers, name=name, brokers=brokers, store="db", outbox=Outbox(always=True, **options))

    web = app("web" if case == "another app" else "released", first, relay=False)
    if store:
        async with web.running():
            for number in range(3):
                options = {"message_id": f"p{number}", "key": "ключ", "headers": {"tenant": "ä"}}
                await web.publish("events", f"plain {number}", **options)
            for text, delay in (("due", 0.01), ("later", HOUR), ("gone", HOUR)):
                await web.publish("events", text, message_id=text[0], delay=delay)
            for text in ("kept", "replaced", "cancelled"):
                await web.publish_unique("events", text, text, message_id=text[0], delay=HOUR)
            await web.publish_unique("events", "window", "window", message_id="w", window=HOUR)
        if case == "set aside":  # its own message comes behind the others of that key, so it has met them all
            async with app("neighbour", "memory://elsewhere", handle).running() as neighbour:
                await neighbour.publish("events", "own", key="ключ")
                await until(lambda: handled)
        return None
    async with web.running():
        placed = [
            await web.publish_unique("events", "again", "kept", delay=HOUR),
            await web.publish_unique("events", "again", "window", window=HOUR),
            await web.publish_unique("events", "new", "replaced", message_id="n", if_waiting="replace", delay=0.01),
        ]
    if case == "new address":
        worker = app("released", "memory://second", handle, aliases=[first])
    else:
        worker = app("released", first, handle)
    async with worker.running():
        found = [
            await worker.cancel("events", message_id="g"),
            await worker.cancel("events", unique_key="cancelled"),
            await worker.reschedule("events", 0, message_id="l"),
            await worker.reschedule("events", 0, unique_key="kept"),
        ]
        await until(lambda: len(handled) >= 8)
    return {"placed": [[one.how, one.message_id] for one in placed], "found": found, "handled": handled}


def refusing(url):
    """Return a broker that refuses each name for another of the reasons for which a relay holds rows."""
    from streamfw.errors import Blocked, BrokerRefused, Rejected, Unroutable
    from streamfw.memory.broker import MemoryBroker, MemoryConnection

    no_right, full = BrokerRefused("no right"), Blocked("a queue is full")
    no_right.of_rights = full.of_queue = True
    errors = {"unread": Unroutable("no group"), "forbidden": Rejected("no right"), "full": full}
    errors["forbidden"].__cause__ = no_right

    class RefusingConnection(MemoryConnection):
        async def publish(self, messages):
            return [errors[one.name] for one in messages]

    class Refusing(MemoryBroker):
        def new_connection(self):
            return RefusingConnection(self, self._store)

    return Refusing(url)


async def held(store, url):
    """Three held rows of each name. After the upgrade, a fourth row of the same key must follow them."""
    handled, address = {"unread": [], "forbidden": [], "full": []}, "memory://held"

    @subscriber("unread", ordered_by="key")
    @subscriber("forbidden", ordered_by="key")
    @subscriber("full", ordered_by="key")
    async def handle(number: int, message: Message):
        handled[message.name].append([number, message.message_id, message.key, message.headers.get("tenant")])

    def app(broker, *handlers, **options):
        brokers = {"default": broker, "db": url}
        return App(*handlers, name="held", brokers=brokers, store="db", outbox=Outbox(always=True, **options))

    async with app(address, relay=False).running() as web:
        for number in range(3) if store else [3]:
            for name in handled:
                await web.publish(name, number, message_id=f"{name} {number}", key="ключ", headers={"tenant": "ä"})
    if store:
        async with app(refusing(address)).running() as relay:
            await until(lambda: relay.snapshot().components[0].gauges["held"] == 9)
    else:
        async with app(address, handle).running():
            await until(lambda: sum(map(len, handled.values())) >= 12)
    return handled


async def pauses(store, url):
    """Two groups are paused: one of the database itself, and one of a broker that cannot keep pauses."""
    try:
        from streamfw.app.pausing import pause_groups, pause_of, resume_groups  # their place until 0.10
    except ImportError:
        from streamfw.administration.pausing import pause_groups, resume_groups
        from streamfw.brokerkit.pauses import pause_of

    handled = []

    @subscriber("own", broker="db")
    @subscriber("other")
    async def handle(text: str):
        handled.append(text)

    async def change_all(change):
        for reader in built.subscribers:
            pause = pause_of(reader.subscription, reader.broker, built.brokers[reader.broker])
            await change(app.connection("db"), {pause: reader.subscription})

    # A relay would be paused too, and other programs of a dump need theirs.
    brokers = {"default": "memory://first", "db": url}
    app = App(handle, name="released", brokers=brokers, store="db", outbox=Outbox(relay=False))
    built = app.build()
    async with app.running():
        if store:
            return await change_all(pause_groups)
        await app.publish("own", "own", broker="db")
        await app.publish("other", "other")
        await until(lambda: handled or all(reader.diagnosis.state == "paused" for reader in app.snapshot().subscribers))
        while_paused = list(handled)
        await change_all(resume_groups)
        await until(lambda: len(handled) >= 2)
    return {"while paused": while_paused, "resumed": sorted(handled)}


async def marks(store, url, other_url, sender):
    """A publish has its mark in the database at `url`. A copy of it waits, and so does a repetition of the same send.

    A second publish is still with its `sender`, or `Tracked` has just sent it.
    """
    handled = {}

    async def handle(text: str, message: Message):
        handled[text] = message.headers

    if sender == "outbox":
        options = {"brokers": {"default": url, "db": other_url}, "store": "db"}
        reader = subscriber("events", ordered_by="key", transactional="default")(handle)
        worker = App(reader, name="released", outbox=Outbox(always=True), **options)
        web = App(name="released", outbox=Outbox(always=True, relay=False), **options)
    else:
        tracked = Tracked("db", ["events"], again=HOUR)
        options = {"brokers": {"default": other_url, "db": url}, "publish_middleware": [tracked]}
        reader = subscriber("events", ordered_by="key", middleware=[tracked])(handle)
        worker = App(reader, name="released", **options)
        web = App(name="released", **options)

    async with worker.running():
        if store:
            await worker.publish("events", "first", message_id="m", key="k")
        await until(lambda: ("first" if store else "second") in handled)
    if store:
        sends = {b'"copy"': handled["first"].merged({"streamfw-send": "another"}), b'"same send"': handled["first"]}
        async with web.running():
            for body, headers in sends.items():
                message = Outgoing(name="events", body=body, message_id="m", key="k", headers=headers)
                assert not any(await web.connection().publish([message]))
            await web.publish("events", "second", message_id="m", key="k")
    return [[text, "streamfw-publish" in headers] for text, headers in handled.items()]


async def refunds(store, url):
    """A letter whose refund has not ended, and one that is refunded already. Then both are requeued."""
    refunded = []

    async def refund(order: int, message: Message):
        refunded.append([order, message.headers["streamfw-error"]])
        if store and order == 2:
            await asyncio.Event().wait()  # until the drain gives the letter back

    @subscriber("orders", transactional=True, on_dead_letter=refund)
    async def ship(order: int):
        return DeadLetter("no way")

    async def until_listed(count):
        while len(await letters.list()) != count:  # noqa: ASYNC110, only the store knows
            await asyncio.sleep(0.02)

    # No time to count the letters in the drain: 0.10.0 can hang if that count ends together with its timeout.
    async with App(ship, name="released", broker=url, drain_timeout=0.001).running() as app:
        letters = await dead_letters_of(app.connection(), "orders.dead")
        if store:
            await app.publish("orders", 1)
            await until_listed(1)
            await app.publish("orders", 2)
            await until(lambda: len(refunded) == 2)
        else:
            await until_listed(2)
            assert await letters.requeue() == 2
            await until_listed(2)
    return refunded


if __name__ == "__main__":
    program, phase, *arguments = sys.argv[1:]
    programs = {"jobs": jobs, "outbox": outbox, "held": held, "pauses": pauses, "marks": marks, "refunds": refunds}
    options = {}
    if (program, phase) == ("jobs", "open"):
        options["sets"] = json.load(sys.stdin)
    running = programs[program](phase == "store", *arguments, **options)
    print(json.dumps(asyncio.run(asyncio.wait_for(running, 200))))
    gc.freeze()  # freeing all modules at the exit would take a fifth of the time
