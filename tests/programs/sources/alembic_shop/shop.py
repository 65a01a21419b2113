"""A service whose own tables have names like streamfw's."""

from sqlalchemy import Column, Integer, MetaData, Table

from streamfw import App

metadata = MetaData()
for name in ("streamfw_mails", "job"):
    Table(name, metadata, Column("id", Integer, primary_key=True), Column("added", Integer))

app = App(name="shop")


@app.subscriber("orders")
async def ship(order: int) -> None:
    print("shipped", order)
