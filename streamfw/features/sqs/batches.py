"""The rules that all batches share. A single request is a batch of one whose failure is raised."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from .attributes import is_label
from .errors import SqsError, shown
from .shapes import Entry

Result: TypeAlias = dict[str, str] | SqsError


def check_batch(entries: Sequence[Entry]) -> None:
    """Check the number and the ids of entries."""
    if not entries:
        raise SqsError("EmptyBatchRequest", "There should be at least one entry in the request.")
    if len(entries) > 10:
        raise SqsError("TooManyEntriesInBatchRequest", f"A batch has at most 10 entries. You have sent {len(entries)}.")
    seen = set()
    for entry in entries:
        if not is_label(entry.id):
            raise SqsError("InvalidBatchEntryId", f"Id {shown(entry.id)} is not 1 to 80 letters, digits, '-' or '_'.")
        if entry.id in seen:
            raise SqsError("BatchEntryIdsNotDistinct", f"Id {entry.id} repeated.")
        seen.add(entry.id)


def batch_answer(entries: Sequence[Entry], results: Sequence[Result]) -> object:
    """Sort the results into successful and failed ones."""
    successful = []
    failed = []
    for entry, result in zip(entries, results, strict=True):
        if isinstance(result, SqsError):
            failed.append({"Id": entry.id, "SenderFault": True, "Code": result.code, "Message": str(result)})
        else:
            result["Id"] = entry.id
            successful.append(result)
    return {"Successful": successful, "Failed": failed}


def single_answer(results: Sequence[Result]) -> object:
    """Return or raise the only result."""
    if isinstance(results[0], SqsError):
        raise results[0]
    return results[0]
