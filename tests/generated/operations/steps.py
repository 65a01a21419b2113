"""The random steps. Each runs on the real queue and on the model, and is followed by a comparison of all views."""

import asyncio
import math
import os
import time

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from streamfw.administration import Administration, Retrying
from streamfw.administration.pausing import pause_groups, resume_groups
from streamfw.contracts.administration import Pausing
from streamfw.discarding import discard, purge
from streamfw.errors import BrokerRefused, Duplicate, Rejected, Unsupported
from streamfw.message import CORRELATION_ID
from tests.helpers import PATIENCE, eventually

from .differences import keeps_retries, lacks, refuses
from .model import OPEN, REMOVABLE, Entry, Model
from .views import Views
from .world import LONG, SHORT, Setup, World

_PATIENCE = float(os.environ.get("TEST_PATIENCE", PATIENCE))
_MOST_HELD = 5  # fewer than the workers, so that a message never waits for one
SHARING = ("sqlite_lease-none", "postgres_lease-none", "mysql_lease-none")  # any process gets any message
keys = st.sampled_from(["a", "a", "b", None])
acts = st.sampled_from(["fail", "pass", "hold", "reject", "fail", "pass", "expire"])
picks = st.integers(0, 11)
options = st.fixed_dictionaries(
    {},
    optional={
        "headers": st.just({"tenant": "größe", "note": '"streamfw-due":"1"'}),
        "correlation_id": st.just("c1"),
        "expires": st.just(10 * LONG),
        "priority": st.sampled_from([-1, 1]),
    },
)


def step(**strategies):
    """Make a rule of a coroutine function."""

    def decorate(function):
        def run(self, arguments):
            self.run(function(self, **arguments), f"{function.__name__}({arguments})")

        run.__name__ = function.__name__
        return rule(arguments=st.fixed_dictionaries(strategies))(run)

    return decorate


class History(RuleBasedStateMachine):
    """A step that has no object does nothing. Preconditions would depend on the broker's choices, and so on chance."""

    def __init__(self, cell, site, runner):
        super().__init__()
        self._cell = cell
        self._site = site
        self._runner = runner
        self._applied = 0
        self.world = None

    def run(self, work, what):
        async def judged():
            self._began = time.time()
            await work
            await self._until_equal()

        try:
            self._runner.run(judged())
        except BaseException as error:
            error.add_note(f"{what} fails on {self.world.setup}")
            error.add_note("\n".join(map(str, [*self.model.entries.values(), *self.world.events])))
            raise

    async def _until_equal(self):
        waited, tick = 0.0, 0.005
        while True:
            self._apply_events()
            try:
                await self._views.compare()
                if self._applied == len(self.world.events):
                    return
            except AssertionError:
                if waited > _PATIENCE:
                    raise
            await asyncio.sleep(tick)
            waited += tick
            tick = min(tick * 1.5, 0.25)

    def _apply_events(self):
        for kind, *facts in self.world.events[self._applied :]:
            self._applied += 1
            if kind == "begin":
                self.model.begin(*facts)
            elif kind == "end":
                self.model.end(*facts)
            elif kind == "interrupt":
                self.model.interrupt(*facts)
                self._is_due_again(self.model.entries[facts[0]], "age after an interruption")
            elif kind == "crash":
                raise facts[0]

    def _is_due_again(self, entry, difference=None):
        """Note that this step has made a message due. With a `difference`, its former age may go on."""
        is_lost = difference is not None and lacks(self._cell, difference)
        entry.due = (entry.due[0] if is_lost else self._began, time.time())

    def _make_due(self, entry):
        """A relay publishes the row of an outbox at a time that nobody knows."""
        self._is_due_again(entry, "age after a pause" if entry.failed else None)
        if entry.in_outbox:
            entry.due = (self._began, math.inf)
        if self.model.working:
            self._may_be_fetched(entry)
        self.model.make_due(entry)

    def _pick(self, pick, *states):
        """Mostly choose among the messages in these states, and sometimes among all. A fixed history gives an entry."""
        if isinstance(pick, Entry):
            return pick
        found = self.model.having(*states)
        if pick == 11 or not found:
            found = list(self.model.entries.values())
        found = [one for one in found if not one.given_up]
        if not found:
            return None
        return found[pick % len(found)]

    async def _is_refused(self, name, call):
        """Return whether the broker cannot do this step. Then it must say so."""
        if not refuses(self._cell, name):
            return False
        with pytest.raises((Unsupported, Rejected, BrokerRefused)):
            await call()
        return True

    @initialize(
        limited=st.booleans(),
        jobs=st.booleans(),
        working=st.booleans(),
        replica=st.booleans(),
        first=st.lists(st.tuples(keys, acts), min_size=2, max_size=5),
    )
    def begin(self, limited, jobs, working, first, replica=False, **setup):
        jobs = jobs and "classic" not in self._cell  # its queue has another name than its exchange
        setup = Setup(self._cell, limited, jobs, replica and limited and self._cell in SHARING, **setup)
        limit = setup.limit.count if setup.limit else None
        self.model = Model(setup.ordered, limit, keeps_retries(self._cell), delays_hold_key="_own" in self._cell)
        self.world = World(setup, self._site)
        self._views = Views(self.model, self.world)

        async def work():
            await self.world.open()
            for key, act in first:
                await self._publish(key, act, None)
            if not working:
                return
            await self._start()

        self.run(work(), "begin")

    def teardown(self):
        if self.world is not None:
            self._runner.run(self.world.close())

    # -- publishing

    def _new(self, key, act):
        entry = Entry(f"m{len(self.model.entries)}-{self.world.name}", key, act)
        if act == "hold" and not self._can_hold(1):
            entry.act = "pass"
        return entry

    def _can_hold(self, count):
        held = [one for one in self.model.having(*OPEN) if one.act == "hold"]
        return len(held) + count <= _MOST_HELD and not lacks(self._cell, "settling beside a slow handler")

    def _published(self, entry, delay):
        self.model.publish(entry, delayed=delay is not None)
        entry.in_outbox = delay is not None and self.world.has_store
        entry.due = (self._began + (delay or 0), time.time() + (delay or 0))
        if delay == SHORT:
            if entry.in_outbox or lacks(self._cell, "age after a delay"):
                entry.due = (entry.due[0], math.inf)
            self.model.make_due(entry)
        if entry.act == "expire":
            entry.place = None  # its letter may be seen later than the next message of its key

    async def _publish(self, key, act, delay, **more):
        entry = self._new(key, act)
        options = {"key": key, "message_id": entry.id, **more}
        entry.headers = more.get("headers")
        if "correlation_id" in more:
            entry.headers = {**(entry.headers or {}), CORRELATION_ID: more["correlation_id"]}
        if delay is not None:
            options["delay"] = delay
        if act == "expire":
            options["expires"] = 1e-6

        async def call():
            await self.world.client.publish(self.world.name, entry.act, **options)

        if delay is not None and not self.world.has_store and await self._is_refused("delay", call):
            return
        await call()
        self._published(entry, delay)

    @step(key=keys, act=acts)
    async def publish(self, key, act):
        await self._publish(key, act, None)

    @step(key=keys, act=acts, delay=st.sampled_from([LONG, SHORT]))
    async def publish_delayed(self, key, act, delay):
        await self._publish(key, act, delay)

    @step(key=keys, act=acts, delay=st.sampled_from([None, None, SHORT, LONG]), options=options)
    async def publish_with_options(self, key, act, delay, options):
        """A priority may overtake, so the message gets no key if the subscriber has an order."""
        if "priority" in options:
            key = None if self.model.ordered else key
            if refuses(self._cell, "priority"):
                options = {name: value for name, value in options.items() if name != "priority"}
                await self._is_refused("priority", lambda: self.world.client.publish(self.world.name, act, priority=1))
        await self._publish(key, act, delay, **options)

    @step(key=keys, some=st.lists(st.sampled_from(["pass", "fail", "reject"]), min_size=2, max_size=3))
    async def publish_during_a_purge(self, key, some):
        """Each job is removed and cancelled, or stays and waits. Its record tells the model which."""
        world = self.world
        if world.jobs is None or refuses(self._cell, "removal"):
            return
        await self._stop()
        earlier = self._of_group(self.model.having(*REMOVABLE))
        known = set(self.model.entries)

        async def publish():
            for act in some:
                await self._publish(key, act, None)

        purging = purge(world.connection, world.subscription, built=world.built, force=True)
        await asyncio.gather(publish(), purging)
        for entry in earlier:
            self.model.remove(entry)
        for id in self.model.entries.keys() - known:
            if (await world.jobs.get(id)).state == "cancelled":
                self.model.remove(self.model.entries[id])

    @step(
        key=keys,
        act=st.sampled_from(["pass", "fail"]),
        unique_key=st.sampled_from(["u", "v"]),
        if_waiting=st.sampled_from(["keep", "replace"]),
    )
    async def publish_unique(self, key, act, unique_key, if_waiting):
        """It is delayed, so that no process has it at hand."""
        entry = self._new(key, act)
        options = {"key": key, "message_id": entry.id, "delay": LONG, "if_waiting": if_waiting}

        async def call():
            return await self.world.client.publish_unique(self.world.name, entry.act, unique_key, **options)

        if not self.world.has_store and await self._is_refused("change", call):
            return
        earlier = self.model.with_unique_key(unique_key)
        placed = await call()
        if not earlier:
            assert placed.how == "new"
        elif earlier[0].given_up:
            assert placed.how != "kept"
        elif earlier[0].failed and if_waiting == "keep":
            assert placed.how == "new"  # an inbox may know the id of a retry
        elif not self._may_be_out_of_reach(earlier[0]) and not self._is_in_a_log(earlier[0]):
            assert placed.how == {"keep": "kept", "replace": "replaced"}[if_waiting]
        if placed.how == "kept":
            assert placed.message_id == earlier[0].id
            return
        if placed.how == "replaced":
            self.model.remove(earlier[0])
        elif earlier:
            earlier[0].unique_key = None
        entry.unique_key = unique_key
        self._published(entry, LONG)

    @step(key=keys, members=st.lists(st.sampled_from(["pass", "hold", "fail", "reject"]), min_size=1, max_size=2))
    async def publish_set(self, key, members):
        if self.world.jobs is None:
            return
        name = self.world.name
        unique_key = f"set{len(self.model.sets)}-{name}"
        if not self._can_hold(len(members)):
            members = [act.replace("hold", "pass") for act in members]
        id = await self.world.jobs.publish_all(name, members, then=f"{name}.then", unique_key=unique_key, key=key)
        self.model.sets[id] = [Entry(f"{id}.{place}", key, act) for place, act in enumerate(members)]
        for entry in self.model.sets[id]:
            self._published(entry, None)
            if self.world.has_store:  # a member passes the outbox, and its age begins when it reaches the broker
                entry.due = (entry.due[0], math.inf)

    @step(pick=picks)
    async def cancel_job(self, pick):
        entry = self._pick(pick, *OPEN)
        if self.world.jobs is None or entry is None or entry.act == "expire":
            return
        found = await self.world.jobs.cancel(entry.id)
        if found:
            with pytest.raises(Duplicate):
                await self.world.client.publish(self.world.name, entry.act, message_id=entry.id)
        if entry.requeued and not entry.attempt and not found:
            return  # its record learns of the requeue when it begins
        assert found == (entry.state in OPEN)
        await self._cancelled(entry)

    @step()
    async def cancel_set(self):
        for id, members in self.model.sets.items():
            is_open = any(one.state in OPEN and not one.given_up for one in members)
            if is_open and not any(one.requeued for one in members):
                assert await self.world.jobs.cancel(id)
                self.model.cancelled_sets.add(id)
                for entry in members:
                    await self._cancelled(entry)
                return

    async def _cancelled(self, entry):
        if entry.state in REMOVABLE:
            self.model.give_up(entry)
        elif entry.state == "running":
            await eventually(lambda: ("end", entry.id, "cancelled") in self.world.events)

    # -- changing a message

    def _may_be_out_of_reach(self, entry):
        return self.model.is_at_hand(entry)

    def _judge_answer(self, entry, found, reachable):
        """Judge whether a call should have found a message, and return whether it has."""
        if not reachable:
            assert not found, f"the call has found {entry}"
        elif not self._may_be_out_of_reach(entry):
            assert found, f"the call has not found {entry}"
        return found

    def _is_in_a_log(self, entry):
        return lacks(self._cell, "changes in the log") and entry.state in ("waiting", "retrying")

    def _judge_change(self, entry, found):
        if self.world.has_store:
            return self._judge_answer(entry, found, entry.in_outbox)
        if self._is_in_a_log(entry) and not found:
            return False
        return self._judge_answer(entry, found, entry.state in REMOVABLE)

    def _naming(self, entry, by_key):
        if by_key and entry.unique_key is not None and entry.state in REMOVABLE:
            return {"unique_key": entry.unique_key}
        return {"message_id": entry.id}

    @step(pick=picks, by_key=st.booleans())
    async def cancel(self, pick, by_key):
        entry = self._pick(pick, *OPEN)
        if entry is None:
            return

        async def call():
            return await self.world.client.cancel(self.world.name, **self._naming(entry, by_key))

        if not self.world.has_store and await self._is_refused("change", call):
            return
        if self._judge_change(entry, await call()):
            self.model.remove(entry)

    @step(pick=picks, by_key=st.booleans(), delay=st.sampled_from([0, 0, LONG]))
    async def reschedule(self, pick, by_key, delay):
        entry = self._pick(pick, *OPEN)
        if entry is None or entry.act == "expire":
            return

        async def call():
            return await self.world.client.reschedule(self.world.name, delay, **self._naming(entry, by_key))

        if not self.world.has_store and await self._is_refused("change", call):
            return
        if not self._judge_change(entry, await call()):
            return
        if delay:
            self.model.put_off(entry)
        elif entry.state != "waiting":
            self._make_due(entry)
        else:
            self._is_due_again(entry)
            self._may_be_fetched(entry)

    @step(pick=picks)
    async def retry_now(self, pick):
        entry = self._pick(pick, "retrying")
        if entry is None:
            return
        count = await Retrying.of(self.world.connection).retry_now(self.world.subscription, [entry.id])
        if entry.state == "waiting" and entry.failed:
            return
        is_stuck = lacks(self._cell, "retry_now")
        is_stuck |= lacks(self._cell, "retry_now of a key") and self.model.holds_key(entry)
        if self._judge_answer(entry, count == 1, entry.state == "retrying" and not is_stuck):
            self._make_due(entry)

    @step(pick=picks)
    async def requeue(self, pick):
        entry = self._pick(pick, "dead")
        if entry is None:
            return
        letters = await self.world.letters()
        if entry.state == "dead" and await self._is_refused("requeue", lambda: letters.requeue([entry.id])):
            return
        count = await letters.requeue([entry.id])
        assert count == (entry.state == "dead")
        if count:
            self.model.requeue(entry)
            self._is_due_again(entry)

    async def _cannot_remove(self, call):
        """Some brokers remove messages only while no worker runs. Then this stops the worker."""
        if self.model.working and await self._is_refused("removal while a worker runs", call):
            await self._stop()
        return await self._is_refused("removal", call)

    def _of_group(self, entries):
        if not lacks(self._cell, "delays of a group"):
            return entries
        return [one for one in entries if one.state != "delayed" or one.in_outbox]

    @step(pick=picks, dead_letter=st.booleans())
    async def discard(self, pick, dead_letter):
        entry = self._pick(pick, *OPEN)
        if entry is None or entry.act == "expire":
            return
        world = self.world

        async def call():
            connection, subscription = world.connection, world.subscription
            options = {"dead_letter": dead_letter, "built": world.built, "force": entry.in_outbox}
            return await discard(connection, subscription, entry.id, **options)

        is_in_store = entry.in_outbox and not dead_letter and not refuses(self._cell, "removal")
        if not is_in_store and await self._cannot_remove(call):
            return
        try:
            removed = await call()
        except Unsupported:
            assert lacks(self._cell, "discard before a delivery")
            assert entry.state != "retrying"
            return
        assert removed.count <= 1
        reachable = entry.state in REMOVABLE and not (entry.in_outbox and dead_letter)
        if lacks(self._cell, "discard in a pause") and entry.state in ("retrying", "delayed") and not removed.count:
            assert removed.notes, "the answer does not say why the message stays"
            return
        if self._judge_answer(entry, removed.count == 1, reachable):
            self.model.remove(entry, "dead" if dead_letter else "removed")

    # -- the queue and its worker

    @step()
    async def purge(self):
        world = self.world

        async def call():
            return await purge(world.connection, world.subscription, built=world.built, force=True)

        if await self._is_refused("removal", call):
            return
        if any(self._may_be_out_of_reach(one) or one.given_up for one in self.model.having(*REMOVABLE)):
            await self._stop()  # otherwise nobody could tell which messages are left
        if world.jobs is not None or "rabbit" not in self._cell:  # RabbitMQ needs no ids without jobs
            await self._cannot_remove(call)
        found = self._of_group(self.model.having(*REMOVABLE))
        removed = await call()
        assert len(found) - sum(one.given_up for one in found) <= removed.count <= len(found), removed
        for entry in found:
            self.model.remove(entry)

    @step()
    async def forget(self):
        """The group is created again, empty. A log would give its whole history to the new group."""
        if lacks(self._cell, "forget") or self.world.jobs is not None:
            return
        await self._stop()
        world, found = self.world, self._of_group(self.model.queued(*REMOVABLE))
        assert await Administration.of(world.connection).withdraw(world.subscription.name, world.group) == len(found)
        assert (world.subscription.name, world.group) not in await world.status()
        for entry in found:
            self.model.remove(entry)
        self.model.paused = False
        await self._start()

    @step()
    async def pause_or_resume(self):
        async def call():
            pausing = Pausing.of(self.world.connection)
            if self.model.paused:
                return await pausing.resume(self.world.name)
            return await pausing.pause(self.world.name)

        if await self._is_refused("pause", call):
            return
        assert len(await call()) == 1
        if self.model.paused:
            self.model.paused = False
        else:
            self.model.pause()

    @step()
    async def pause_over_a_deploy(self):
        """The new processes begin nothing until the group is resumed."""
        arguments = self.world.pause_arguments()
        if arguments is None or self.model.paused or (self.model.having(*OPEN) and lacks(self._cell, "no repeats")):
            return
        await self._stop()
        await pause_groups(*arguments)
        self.model.pause()
        await self._start()
        await eventually(lambda: self.world.diagnosis().state == "paused")
        self._apply_events()
        self.model.paused = False
        assert await resume_groups(*arguments) == {self.world.group}

    def _may_be_fetched(self, entry):
        """The end of a retry's pause is lost if a process fetches the retry and gives it back."""
        if entry.failed or entry.attempt:
            entry.due = (entry.due[0], math.inf)

    async def _start(self):
        self.model.working = True
        for entry in self.model.having("waiting"):
            self._may_be_fetched(entry)
        await self.world.start()

    async def _stop(self):
        await self.world.stop()
        self._apply_events()
        self.model.stop()
        if lacks(self._cell, "pause lasts"):
            for entry in self.model.having("retrying"):
                self._make_due(entry)
        await self._until_equal()

    @step()
    async def start_or_stop(self):
        if self.model.working and self.model.having(*OPEN) and lacks(self._cell, "no repeats"):
            return
        if self.model.working:
            await self._stop()
        else:
            await self._start()

    @step(state=st.sampled_from(["paused", "draining"]))
    async def retire_the_replica(self, state):
        """The other process goes on with the whole limit."""
        if self.model.working and self.world.replica_state == "working":
            self.world.retire_replica(state)

    @step(renames=st.booleans())
    async def deploy_without_the_subscriber(self, renames):
        """The next release shows what is left. The next start rolls it back."""
        if lacks(self._cell, "former names") or (self.model.having(*OPEN) and lacks(self._cell, "no repeats")):
            return
        await self._stop()
        row = await self.world.status_of_next_release(f"mail.{self.world.name[::-1]}" if renames else None)
        if not (left := self.model.queued(*OPEN)):
            assert row is None, f"status shows an empty queue that the app has not: {row}"
        elif not any(one.given_up for one in left):
            assert row is not None, "status omits the queue"
            assert row.left_behind_by or row.state == "held" or row.paused, f"nothing is left behind: {row}"

    @step(pick=picks)
    async def let_a_handler_end(self, pick):
        entry = self._pick(pick, "running")
        if entry is not None and entry.state == "running":
            self.world.let_end(entry.id)
            await asyncio.sleep(0.001)

    @step()
    async def let_time_pass(self):
        """Leave time for what must not happen. A slow machine only weakens such a check."""
        await asyncio.sleep(0.15)
