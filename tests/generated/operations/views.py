"""Compares each view of an operator with the model. A view may lag, so the caller repeats a failed comparison."""

import math
import time

from streamfw.administration import Administration, Retrying

from .differences import lacks
from .model import OPEN, REMOVABLE
from .world import LONG

_COLUMNS = {"waiting": "waiting", "delayed": "delayed", "retrying": "delayed", "running": "in_work"}
_CLOCKS = 0.01  # seconds; servers round their times
_JOB_STATES = {"delayed": "waiting", "removed": "cancelled"}


def ids(entries):
    return sorted(one.id for one in entries)


def is_certain(entry):
    """A worker drops the message of a cancelled job without a sign."""
    return not entry.given_up


class Views:
    def __init__(self, model, world):
        self._model = model
        self._world = world
        self._cell = world.setup.cell

    async def compare(self):
        await self._letters()
        self._headers()
        overdue = [one for one in self._model.overdue() if is_certain(one)]
        assert not overdue, f"{ids(overdue)} do not begin"
        await self._retries()
        await self._status()
        await self._peek()
        if self._world.jobs:
            await self._jobs()
        if self._world.worker:
            self._process()
            await self._status_with_processes()

    def _headers(self):
        for id, found in self._world.seen_with.items():
            for name, value in (self._model.entries[id].headers or {}).items():
                assert found.get(name) == value, f"{id} has lost its header {name}"

    async def _status_with_processes(self):
        """One working process decides the state, whatever its replica does. Fetched messages have their age."""
        model, world = self._model, self._world
        asked = time.time()
        row = (await world.status(with_processes=True))[world.subscription.name, world.group]
        assert row.state not in ("stopped", "unknown"), f"status says {row.state} beside a worker: {row.reason}"
        assert (row.state == "paused") <= model.paused, f"status says paused: {row.reason}"
        waiting = [one for one in model.queued("waiting") if is_certain(one) and "delayed" not in self._columns_of(one)]
        assert (row.backlog or 0) >= len(waiting) or row.waiting is None, f"the backlog is {row.backlog}"
        if row.oldest is not None and not lacks(self._cell, "ages"):
            least = asked - min([one.due[1] for one in waiting], default=asked) - _CLOCKS
            most = self._greatest_age()
            assert least <= row.oldest <= most, f"status --process has {row.oldest}, and not from {least} to {most}"

    async def _letters(self):
        found = sorted(one.message_id for one in await (await self._world.letters()).list())
        for entry in self._model.having("waiting"):
            if entry.act == "expire" and entry.id in found:
                self._model.pass_over(entry.id, "dead")
        assert found == ids(self._model.having("dead")), "the dead letters differ"

    async def _retries(self):
        found = await Retrying.of(self._world.connection).retries(self._world.subscription)
        found = {one.message_id: one for one in found if one.due > time.time()}
        retrying = self._model.having("retrying")
        assert found.keys() <= set(ids(retrying)), f"the list of retries has {sorted(found)}"
        self._listed = []
        for entry in retrying:
            if entry.id not in found:
                assert self._may_be_unlisted(entry), f"the list of retries lacks {entry.id}"
                continue
            self._listed.append(entry)
            retry = found[entry.id]
            assert retry.key == entry.key
            assert retry.attempt == entry.attempt + 1
            assert retry.holds_key == self._model.holds_key(entry)
            assert retry.due > time.time() + LONG / 2
            assert lacks(self._cell, "last error") or "the kettle is away" in retry.error

    def _may_be_unlisted(self, entry):
        if lacks(self._cell, "retries") and not self._model.holds_key(entry):
            return True
        return lacks(self._cell, "retries at hand") and self._model.is_at_hand(entry)

    def _columns_of(self, entry):
        """Return the columns of `status` in which a message may count. None: in no column."""
        model = self._model
        columns = {_COLUMNS[entry.state]}
        if model.is_at_hand(entry) and (entry.state == "waiting" or lacks(self._cell, "retries at hand")):
            columns.add("in_work")
        if entry.state == "waiting" and lacks(self._cell, "waiting behind a key") and model.is_behind_a_pause(entry):
            columns.add("delayed")
        if entry.state == "retrying" and lacks(self._cell, "retries apart"):
            columns |= {"waiting", "in_work"}
        if "in_work" in columns and lacks(self._cell, "in work"):
            columns.add("waiting")
        if entry.state == "waiting" and not is_certain(entry):
            columns.add(None)
        return columns

    def _judge_counts(self, counts, shown):
        """`counts` has None for a column that the broker does not know."""
        known = {column for column, count in counts.items() if count is not None}
        choices = [self._columns_of(one) for one in self._model.queued(*OPEN)]
        for columns in [*({column} for column in known), known]:
            least = sum(choice <= columns for choice in choices)
            most = sum(bool(choice & columns) for choice in choices)
            total = sum(counts[column] for column in columns)
            assert least <= total <= most, f"{sorted(columns)} should be from {least} to {most}: {shown}"

    def _greatest_age(self):
        """Return the age that no waiting message can exceed."""
        dues = [one.due[0] for one in self._model.queued(*OPEN) if "waiting" in self._columns_of(one)]
        if lacks(self._cell, "fractions of a second"):
            dues = [math.floor(due) if math.isfinite(due) else due for due in dues]
        return max(0.0, time.time() - min(dues, default=math.inf)) + _CLOCKS

    def _judge_age(self, row, asked):
        if row.oldest is None:
            assert lacks(self._cell, "ages"), "status has no age"
            return
        possible = [one for one in self._model.queued(*OPEN) if "waiting" in self._columns_of(one)]
        certain = [one for one in possible if row.waiting == len(possible) or self._columns_of(one) == {"waiting"}]
        least = asked - min([one.due[1] for one in certain if one.state == "waiting"], default=asked) - _CLOCKS
        most = self._greatest_age()
        assert least <= row.oldest <= most, f"status: the oldest is {row.oldest}, and not from {least} to {most}"

    async def _status(self):
        model, world = self._model, self._world
        asked = time.time()
        rows = await world.status()
        row = rows[world.subscription.name, world.group]
        counts = {"waiting": row.waiting, "delayed": row.delayed, "in_work": row.in_work}
        if row.delayed is None:
            counts["delayed"] = await Administration.of(world.connection).count_delayed(world.subscription)
        self._judge_counts(counts, f"status has {counts}")
        assert row.backlog or not row.oldest, f"status: nothing waits, but the oldest is {row.oldest}"
        self._judge_age(row, asked)
        assert row.paused == model.paused
        assert row.state in self._states_of_queue(row), f"status says {row.state}: {row.reason}"
        letters = rows.get((f"{world.name}.dead", ""))
        assert (letters.waiting if letters else 0) == len(model.having("dead")), f"status: dead letters, in {letters}"
        if world.has_store:
            outbox = [one for one in model.having("delayed") if one.in_outbox]
            assert await world.delayed_in_outbox() == len(outbox), "status: the outbox differs"

    def _state_of_retries(self, retries):
        if not retries:
            return None
        if any(self._model.holds_key(one) for one in retries):
            return "held"
        return "retrying"

    def _states_of_queue(self, row):
        """A database learns only after minutes that no process reads a queue."""
        model = self._model
        if model.paused:
            return {"paused"}
        if not model.working and row.consumers is not None:
            return {"stopped"}
        if state := self._state_of_retries(self._listed):
            return {state, *self._states_of_due_retries()}
        if row.consumers is None and not row.in_work:
            return {"unknown", *self._states_of_due_retries()}
        if row.waiting or row.in_work:
            return {"working", *self._states_of_due_retries()}
        return {"idle"}

    def _states_of_due_retries(self):
        """A retry whose pause is over may be named until it begins."""
        if any(one.failed for one in self._model.having("waiting")):
            return {"held", "retrying"}
        return set()

    async def _peek(self):
        if lacks(self._cell, "peek"):
            return
        found = [
            one.message_id for one in await Administration.of(self._world.connection).peek(self._world.subscription)
        ]
        every = self._model.queued(*REMOVABLE)
        certain = [one for one in every if is_certain(one) and not self._model.is_at_hand(one)]
        if lacks(self._cell, "in work"):
            every += self._model.having("running")
        assert len(found) == len(set(found)), f"peek repeats a message: {found}"
        assert set(ids(certain)) <= set(found) <= set(ids(every)), f"peek shows {found}"

    async def _jobs(self):
        for entry in self._model.entries.values():
            job = await self._world.jobs.get(entry.id)
            state = _JOB_STATES.get(entry.state, entry.state)
            if entry.given_up:
                state = "cancelled"
            elif entry.state == "dead" and entry.act == "expire":
                state = "expired"
            allowed = {state}
            if entry.state == "waiting" and entry.failed and not entry.given_up:
                allowed = {"retrying"}
            elif entry.requeued and entry.attempt == 0:  # the dead letters do not know the store
                allowed |= {"dead", "expired"}
            assert job.state in allowed, f"job {entry.id} is {job.state}"
        for id, members in self._model.sets.items():
            await self._set(id, members)

    async def _set(self, id, members):
        finished = [event for event in self._world.events if event[:2] == ("finished", id)]
        state = (await self._world.jobs.get(id)).state
        is_open = any(one.state in OPEN and not one.given_up for one in members)
        assert len(finished) <= 1, f"set {id} has finished twice"
        if finished:
            assert not is_open or any(one.requeued for one in members), f"set {id} has finished too early"
            assert finished[0][2] == (id in self._model.cancelled_sets), f"set {id} has finished as {finished}"
        elif self._model.working and not any(one.given_up for one in members):
            assert is_open, f"set {id} does not finish"
        if id in self._model.cancelled_sets:
            allowed = {"cancelled"}
        elif finished:
            allowed = {"done"}
        elif any(one.attempt for one in members):
            allowed = {"running"}
        else:
            allowed = {"waiting", "running"}
        assert state in allowed, f"set {id} is {state}"

    def _process(self):
        model = self._model
        metrics = self._world.metrics()
        diagnosis = self._world.diagnosis()
        assert self._world.worker.health().ok, self._world.worker.health()
        assert metrics["subscriber_state"].labels["state"] == diagnosis.state
        gauges = {name: metrics.get(f"source_{name}") for name in ("waiting", "delayed")}
        counts = {name: gauge.value for name, gauge in gauges.items() if gauge is not None}
        self._judge_counts(counts, f"the metrics have {counts}")
        if (oldest := metrics.get("source_oldest_seconds")) is not None:
            assert oldest.value <= self._greatest_age(), f"the metrics have an age of {oldest.value}"
        if self._world.replica is not None:  # the model does not know which process has a message
            assert self._world.replica_state != "working" or self._world.replica.health().ok
            return
        running = len(model.having("running"))
        allowed = {self._state_of_retries(model.having("retrying"))}
        if model.paused:
            allowed.add("paused")
        may_not_know = lacks(self._cell, "retries of an earlier process") and "held" not in allowed
        if may_not_know or None in allowed:
            allowed.add("working" if running else "idle")
            if model.is_at_limit():
                allowed.add("limited")
        allowed |= self._states_of_due_retries()
        has_lost_a_retry = any(one.failed for one in model.having("removed"))
        if has_lost_a_retry and lacks(self._cell, "retries") and (model.ordered or model.queued("delayed")):
            allowed.add("retrying")  # the process learns of a purge only from a count of zero
        assert diagnosis.state in allowed, f"the process is {diagnosis}, and not {allowed}"
