"""Cancels and retries a selection of jobs, for any user interface. Each function returns the keys of the jobs that it
has left as they were, each with the reason."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from streamfw.broker import Connection, Subscription
from streamfw.contracts.administration import DeadLetters, Retrying
from streamfw.contracts.store.jobs import OPEN
from streamfw.errors import BrokerError, NotPutBack
from streamfw.message import Message
from streamfw.observe.messages import group_of, is_dead_letter, text_of
from streamfw.util.task_names import is_task_queue

from .job import Job
from .keys import key_of, run_key
from .kinds import JobRecord, Report
from .ledger import Ledger, job_of
from .letters import look_up
from .recorder import ROUND
from .requeues import reopening

MOST_LETTERS: Final = 50_000  # that are searched on a broker without a lookup by id
_NO_LETTER: Final = "its dead letter is not there; it may have been requeued or purged"


def can_cancel(job: Job) -> bool:
    """Return whether a job has not ended."""
    return job.state in OPEN


def can_retry(job: Job, is_letter: bool) -> bool:
    """Return whether a job has become a dead letter, or waits for its next attempt."""
    return is_letter or job.state == "retrying"


async def read_jobs(store: Connection, keys: Sequence[str]) -> list[tuple[JobRecord, Job]]:
    """Return those of these jobs that exist, in their order. `keys`: the ids that `list_jobs` has returned."""
    distinct = [key for key in dict.fromkeys(keys) if key.isascii() and key.isprintable()]
    rows = await Ledger.of(store).records.read([*distinct, *map(run_key, distinct)]) if distinct else ()
    records = JobRecord.among(rows)
    reports = Report.among(rows)
    return [(records[key], job_of(key, records[key], reports.get(key))) for key in distinct if key in records]


async def cancel_jobs(store: Connection, keys: Sequence[str]) -> dict[str, str]:
    """Cancel jobs, as `Jobs.cancel` does."""
    ledger = Ledger.of(store)

    async def cancel(key: str) -> str:
        try:
            return "" if await ledger.cancel(key) else "it has ended"
        except BrokerError as error:
            return f"the store has failed, so look at its state: {error}"

    reasons = await asyncio.gather(*map(cancel, keys))  # together, because each cancellation waits for the subscribers
    return {key: reason for key, reason in zip(keys, reasons, strict=True) if reason}


def is_letter_of(letter: Message, record: JobRecord) -> bool:
    """Return whether this is the dead letter of a job, and not that of another group with the same message."""
    if not is_dead_letter(letter) or key_of(letter.message_id) != record.key:
        return False
    return text_of(letter, ROUND) == record.next_round or group_of(letter) == record.owner


async def requeue_jobs(store: Connection, letters: DeadLetters, records: Sequence[JobRecord]) -> dict[str, str]:
    """Requeue the dead letters of jobs. `letters` may be on another broker than the records. Raises `BrokerError`."""
    jobs = {one.key: one for one in records}
    found = defaultdict[str, list[Message]](list)
    # A requeue takes every letter with an id, so a search must also reach a later letter of another group.
    read, is_cut = await look_up(letters, jobs, enough=lambda some: False, most=MOST_LETTERS)
    for letter in read:
        found[key_of(letter.message_id)].append(letter)
    left: dict[str, str] = {}
    for key, record in jobs.items():
        own = [one for one in found[key] if is_letter_of(one, record)]
        if not own and is_cut:
            left[key] = f"its dead letter is not among the oldest {MOST_LETTERS:,}: use `streamfw dlq requeue --id`"
        elif not own:
            left[key] = _NO_LETTER
        elif len(own) < len(found[key]):  # brokers requeue by id
            left[key] = "a letter of another group has the same id: use `streamfw dlq requeue --group`"
    chosen = [key for key in jobs if key not in left]
    if not chosen:
        return left
    try:
        done = await reopening(letters, store).requeue([found[key][0].message_id for key in chosen])
        refusal = "the others were gone"
    except NotPutBack as error:
        done = error.done
        refusal = str(error)
    if done < len(chosen):  # the broker does not tell which
        left |= dict.fromkeys(chosen, f"the broker has requeued only {done} of {len(chosen)} letters: {refusal}")
    return left


async def retry_jobs_now(connection: Connection, subscription: Subscription, keys: Sequence[str]) -> dict[str, str]:
    """End the pauses of jobs that wait for a retry. `connection`: that of their queue. Raises `BrokerError`."""
    left: dict[str, str] = {}
    # Each call searches the queue, and only counts. The pause of a task can always be ended, unless it is over.
    batches = [keys] if is_task_queue(subscription.name) else [[key] for key in keys]
    for batch in batches:
        if not isinstance(connection, Retrying) or not await connection.retry_now(subscription, batch):
            left |= dict.fromkeys(batch, "its retry has begun, or it waits where the broker cannot end its pause")
    return left
