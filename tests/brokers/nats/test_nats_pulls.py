"""Pull requests, without a server."""

import asyncio
from unittest.mock import Mock

import pytest

from streamfw_nats.consume import pulls
from streamfw_nats.consume.pulls import Puller
from streamfw_nats.errors import Unanswered


async def test_after_a_silence_an_expiring_request_goes_first_but_does_not_prove_that_nothing_is_due(monkeypatch):
    wire, config = Mock(inbox=b"inbox", broken=None, in_domain=bytes), Mock(max_batch=0, max_expires=0)
    puller = Puller(Mock(stream="orders", durable="shop"), print)
    with monkeypatch.context() as patch:
        patch.setattr(pulls, "_SILENCE_SECONDS", 0)
        with pytest.raises(Unanswered):
            await puller.pull_available(wire, config, 10)

    def answer(command):
        listener, reply_subject = wire.subscribe.call_args.args[0], command.split()[2]
        asyncio.get_running_loop().call_soon(listener.receive, reply_subject, b"", b"", b"NATS/1.0 404 No Messages")

    wire.send.side_effect = answer
    await puller.pull_available(wire, config, 10)
    assert [b"expires" in call.args[0] for call in wire.send.call_args_list] == [False, True, False]
    assert puller.is_empty
