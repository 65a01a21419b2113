"""Prints the new rows that `streamfw capture` has sent, in the envelope that the argument names."""

import sys

import msgspec
from products import ProductStruct

from streamfw import App, subscriber
from streamfw.change import Change
from streamfw.codec import JsonCodec
from streamfw.debezium import DebeziumEnvelope

CODECS = {"change": JsonCodec(), "debezium": DebeziumEnvelope()}


@subscriber("product", codec=CODECS[sys.argv[1]])
async def follow(change: Change[ProductStruct]) -> None:
    print(msgspec.structs.astuple(change.after))


App(follow, name="shop").run()
