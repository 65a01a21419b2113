"""Asks for the same reply as types that are equal, or that have one name. Each must be decoded as its own type."""

import asyncio

import pydantic

from streamfw import App, subscriber


class Cat(pydantic.BaseModel):
    name: str


class Dog(pydantic.BaseModel):
    name: str


@subscriber("pets")
async def find(name: str) -> dict[str, str]:
    return {"name": name}


async def main():
    namesake = pydantic.create_model("Cat", name=(bytes, ...))
    async with App(find, name="shop").running() as app:
        for reply_type in (Cat | Dog, Dog | Cat, Cat, namesake, Cat):
            reply = await app.request("pets", "Rex", reply_type)
            expected = pydantic.TypeAdapter(reply_type).validate_json('{"name": "Rex"}')
            print(repr(reply), reply == expected)


asyncio.run(main())
