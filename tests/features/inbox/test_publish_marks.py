"""A transactional handler gets no copy that a relay has made."""

import asyncio
from hashlib import blake2b
from types import SimpleNamespace
from unittest.mock import DEFAULT, Mock

import pytest

from streamfw.broker import Subscription
from streamfw.brokerkit.publish_sends import PublishMarks
from streamfw.component import Component
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.inbox.publish_marks import once_per_publish, send_of
from streamfw.message import STAMP_HEADER, Message
from streamfw.outcome import Alone
from streamfw.outcome.call_result import messages_of
from streamfw.unit_of_work import CURRENT_STEPS, CURRENT_UNIT, Steps
from streamfw.vocabulary.queue_table import QueueTable
from tests.virtual_time import in_virtual_time

from .rig import deferral, given, new_marks, sent, using


def subscribe(marks, *components, **fields):
    """Return a function that delivers sends in one transaction, and returns those that the handler got."""

    async def handler(got):
        return " ".join(one.body for one in messages_of(got))

    async def deliver(sends):
        CURRENT_UNIT.set(SimpleNamespace(at_commit=lambda effect: effect(), watch=None, loan=None))
        CURRENT_STEPS.set(steps := Steps())
        result = await call(given([sent(one) for one in sends.split()]))
        steps.committed = True
        await steps.run()
        return result

    call = once_per_publish(handler, using(*components, **fields), lambda: marks)
    return deliver


@pytest.mark.parametrize(
    ("sends", "handled", "copies"),
    [
        ("a1", "a1", ""),
        ("a2", None, "a2"),
        ("a2 b2", None, "a2 b2"),
        ("- -", "- -", ""),
        ("- a2 c1 b1 c2 d1", "- c1 b1 d1", "a2 c2"),
    ],
)
@in_virtual_time
async def test_only_another_send_of_a_handled_publish_is_a_copy(sends, handled, copies):
    components = [Mock(Component), Mock(Component)]
    deliver = subscribe(new_marks(), *components)
    assert await deliver("a1 b1") == "a1 b1"
    assert await deliver(sends) == handled
    for component in components:
        assert [call.args[0].body for call in component.message_ended.mock_calls] == copies.split()


@pytest.mark.parametrize(("source", "second"), [(None, "a2"), (Mock(QueueTable), None)])
@in_virtual_time
async def test_groups_share_their_marks_only_in_an_own_table(source, second):
    marks = new_marks()
    first, other = (subscribe(marks, subscription=Subscription("orders", group, source=source)) for group in "ab")
    assert (await first("a1"), await other("a2")) == ("a1", second)


@in_virtual_time
async def test_after_a_refusal_the_message_waits_and_health_names_the_grant():
    marks = new_marks()
    marks.add.side_effect = [DEFAULT, BrokerUnavailable("away"), *[BrokerRefused("denied")] * 3, DEFAULT, DEFAULT]
    subscription = Subscription("orders", "billing")
    subscription.pump = Mock()
    deliver = subscribe(marks, subscription=subscription)
    await deliver("a1")
    assert [await deferral(deliver("a2")) for _ in range(3)] == [1, 2, 2]
    assert "grant select, insert, update, delete" in str(subscription.pump.report_obstacle.call_args.args[1])
    assert await deliver("-") == "-"
    with pytest.raises(Alone):
        await deliver("- a2")
    assert await deliver("a2") is None
    assert {one.keep for call in marks.add.call_args_list for one in call.args[1]} == {7 * 86_400}


@in_virtual_time
async def test_old_marks_are_removed_every_five_seconds_or_while_there_are_more():
    marks = new_marks()
    marks.expire.side_effect = [2000, 1999, BrokerUnavailable("away")]
    store = PublishMarks(lambda: marks)
    for pause, removals in (0, 1), (0, 2), (4, 2), (2, 3), (0, 3):
        await asyncio.sleep(pause)
        await store.prune()
        assert marks.expire.call_count == removals


@pytest.mark.parametrize(
    ("message", "text", "label"),
    [
        (sent("a1"), b"a a", b"1"),
        (sent("a1", local_id=True), b"a ", b"1"),
        (Message(name="orders", body=b"", message_id="id", raw_headers={STAMP_HEADER: "s"}), b"s id", b""),
    ],
)
def test_the_stored_mark_of_a_send(message, text, label):
    mark = send_of(message).own_mark()
    assert mark.message_id == f"publish {blake2b(text, digest_size=12).hexdigest()}"
    assert mark.added_tags() == [int.from_bytes(blake2b(label, digest_size=8).digest(), signed=True), 1]
