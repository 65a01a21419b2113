"""Prints the new rows of a table, which two subscribers read from the write-ahead log."""

import os

import msgspec
from products import ProductModel, ProductStruct

from streamfw import App, subscriber
from streamfw_postgres import Wal

SHOP = os.environ["PGDATABASE"]  # a group names its slot, which must be unique on the server


@subscriber(Wal("product"), group=f"{SHOP}_structs")
async def follow_structs(product: ProductStruct) -> None:
    print("struct", msgspec.structs.astuple(product))


@subscriber(Wal("product"), group=f"{SHOP}_models")
async def follow_models(product: ProductModel) -> None:
    print("model", tuple(dict(product).values()))


app = App(follow_structs, follow_models, name="shop")
