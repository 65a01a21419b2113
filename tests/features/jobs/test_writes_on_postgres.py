"""A write of several records sends their equal fields once, and still stores each record as it is."""

import pytest
from msgspec.structs import astuple, replace

from streamfw.contracts.store.jobs import JobStore, Record
from streamfw_postgres import PostgresBroker
from streamfw_postgres.jobs.store import PostgresRecords

pytestmark = pytest.mark.postgres

DONE = Record("a", "q", "done", 1, "shop", 2, "late", b"3", b"4", 5.0, "set", keep=60.0)
OTHER = Record("b", "r", "dead", 0, "", 0, "")
FIELDS = Record.__struct_fields__[1:11]


@pytest.mark.usefixtures("migrated")
async def test_records_that_differ_in_one_field_or_in_none_are_stored_as_they_are(database):
    async with PostgresBroker(database.dsn).connect() as store:
        records = JobStore.of(store).jobs()
        for field in (None, *FIELDS):
            for position in range(3):
                written = [replace(DONE, key=f"{field}.{position}.{number}") for number in range(3)]
                if field is not None:
                    setattr(written[position], field, getattr(OTHER, field))
                await records.put(written)
                stored = await records.read([record.key for record in written])
                assert {astuple(record)[:11] for record in stored} == {astuple(record)[:11] for record in written}


async def test_a_write_sends_the_shared_fields_once():
    sent = []

    async def write(sql, values):
        sent.extend(values)
        return "null"

    await PostgresRecords("streamfw", write).put([replace(DONE, key=str(number)) for number in range(100)])
    assert sent[1:7] == [["q"], ["done"], [1], ["shop"], [2], ["late"]]
