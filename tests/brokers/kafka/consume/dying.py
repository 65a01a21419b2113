"""A program with deadly messages: URL, topic, form. It prints each delivery, and ends when its input is closed."""

import asyncio
import os
import sys

from streamfw import App, Batch, subscriber
from streamfw_kafka import KafkaBroker

url, name, form, *deadly = sys.argv[1:]
FORMS = {
    "single": {},
    "workers": {"workers": 8},
    "ordered": {"workers": 8, "ordered_by": "partition"},
    "transactional": {"workers": 2, "transactional": True, "publishes": f"{name}.out"},
    "batch": {"batch": Batch(50, wait=0.01), "workers": 2},
    "neighbour": {"workers": 4},
    "never alone": {},
}


async def handle(number: int) -> int:
    os.write(1, b"%d\n" % number)
    await asyncio.sleep(0 if form == "single" else 0.001)
    if str(number) in deadly:
        os._exit(9)
    return number


async def handle_all(numbers: list[int]) -> None:
    await asyncio.gather(*map(handle, numbers))


@subscriber(name, group=f"{name}.neighbour", attempts=1, workers=8)
async def neighbour(number: int) -> None:
    await asyncio.sleep(0.02)


async def main():
    if form == "never alone":  # as if a handler of another subscriber never ended
        from streamfw.contracts.solo import Solo

        async def enter_in_vain(*arguments, enter=Solo.enter):
            await enter(*arguments)
            return False

        Solo.enter = enter_in_vain
    handlers = [subscriber(name, attempts=3, **FORMS[form])(handle_all if form == "batch" else handle)]
    handlers += [neighbour] if form == "neighbour" else []
    broker = KafkaBroker(url, create_topics=True, partitions=1, static_member="one")  # no wait for the dead member
    async with App(*handlers, name=name, brokers={"default": broker}).running():
        closed = asyncio.Event()
        asyncio.get_running_loop().add_reader(0, closed.set)
        await closed.wait()
        asyncio.get_running_loop().remove_reader(0)


asyncio.run(main())
