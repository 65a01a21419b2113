import asyncio

from streamfw import App, subscriber
from streamfw.errors import PublishError

handled = asyncio.Queue[int]()


@subscriber("trees")
async def climb(tree: list) -> None:
    handled.put_nowait(len(tree))


def nested(levels):
    tree = []
    for _ in range(levels):
        tree = [tree]
    return tree


async def main():
    async with App(climb, broker="memory://").running() as app:
        try:
            await app.publish("trees", nested(60_000))
        except PublishError as error:
            print(error)
        for tree in (nested(1000), [[] for _ in range(60_000)], ["[" * 60_000]):
            await app.publish("trees", tree)
            print(await handled.get())


asyncio.run(main())
