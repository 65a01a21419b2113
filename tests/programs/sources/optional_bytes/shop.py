"""A handler in a child process takes bodies as they are, even one that looks like JSON with Base64."""

import asyncio

from streamfw import App, subscriber


@subscriber("photos", run_in="process")
def describe(photo: bytes | None) -> str:
    return repr(photo)


async def main() -> None:
    async with App(describe, name="shop").running() as app:
        print(await app.request(describe, b'"tea="'))
        print(await app.request(describe, b"\x89PNG"))


if __name__ == "__main__":
    asyncio.run(main())
