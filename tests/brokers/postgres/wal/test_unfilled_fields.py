"""A warning names the fields of a handler that no column fills."""

import dataclasses
from typing import ClassVar

import msgspec
import pydantic
import pytest

from streamfw import subscriber
from streamfw.codec.row_types import RowType
from streamfw_postgres import Change, Wal

from .kit import app_of
from .mirrors import caught_up, newest


class Contact(msgspec.Struct):
    id: int
    email: str | None = None
    phone: str | None = None


@dataclasses.dataclass
class Plain:
    kind: ClassVar[str] = "contact"
    email: str | None = None
    domain: str = dataclasses.field(init=False, default="")


class Aliased(pydantic.BaseModel):
    address: str | None = pydantic.Field(None, validation_alias=pydantic.AliasChoices("email", "e_mail"))


class Computing(pydantic.BaseModel):
    email: str | None = None
    domain: str = ""

    @pydantic.model_validator(mode="before")
    @classmethod
    def add_domain(cls, values):
        return values | {"domain": "example.com"}


@pytest.mark.parametrize("row", [Contact, Plain, Aliased, Computing])
def test_only_a_field_that_needs_a_column_is_named(row):
    before = {"id", "email", "phone"}
    assert RowType(row).unfilled_fields(before, set()) == []
    assert RowType(row).unfilled_fields({"id", "mail", "phone"}, before) == ["email"]


@newest
@pytest.mark.slow
async def test_at_the_start_and_after_a_rename(server, sql, migrated, caplog):
    def named():
        return [one.args[2] for one in caplog.records if "fills these fields" in one.getMessage()]

    @subscriber(Wal("orders", shards=2))
    async def mirror(change: Change[Contact]) -> None: ...

    await sql.execute("alter table orders add email text")
    async with app_of(server, mirror).running():
        assert named() == ["'phone'"]
        await sql.execute("insert into orders select generate_series(1, 9), 'tea'")
        await caught_up(sql)
        await sql.execute("alter table orders rename email to mail; update orders set item = 'milk'")
        await caught_up(sql)
    assert named() == ["'phone'", "'email', 'phone'"]
