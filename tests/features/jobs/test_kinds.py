"""The kinds of records, over the rows of any store."""

import msgspec

from streamfw.contracts.store.jobs import Record
from streamfw.jobs.records import JobRecord, Report, SetRecord


class Versioned(Record):
    """The record of a store that has a field of its own."""

    version: int = 1


def test_each_row_is_of_one_kind_and_keeps_its_fields():
    rows = [
        Versioned("s.0", "parts", "retrying", 1, "group", 2, "no", tag="s", age=3.0, input=b"{}"),
        Versioned(" run s.0", "parts", "running", 1, "group", 3, progress=b"5"),
        Versioned("s", "parts", "waiting", owner=" set", value=b"{}", tag=" sets 0"),
        Versioned(" set 0", "parts", "done", tag="s"),
    ]
    job, report, whole, _ = (msgspec.structs.astuple(row)[:-1] for row in rows)
    assert JobRecord.among(rows) == {"s.0": JobRecord(*job)}
    assert Report.among(rows) == {"s.0": Report(*report)}
    assert SetRecord.among(rows) == {"s": SetRecord(*whole)}
