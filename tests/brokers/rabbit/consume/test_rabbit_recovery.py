"""The bookkeeping of `Recovery`, without a server."""

from types import SimpleNamespace
from unittest.mock import Mock

from streamfw_rabbit.consume import recovery as module


def test_a_key_is_forgotten_when_its_retry_is_settled(monkeypatch):
    monkeypatch.setattr(module, "record_name_of", lambda delivery: delivery.message_id)
    monkeypatch.setattr(module, "return_count", lambda raw: 0)
    pump = SimpleNamespace(pause_left=lambda delivery: 0.0)
    subscription = SimpleNamespace(batch=None, workers=1, retries_hold_key=True, pump=pump)
    recovery = module.Recovery(subscription, Mock(), near_limit_count=None, is_exclusive=True, commit=Mock())
    first, second = (
        SimpleNamespace(lane=key, key=key, message_id=key, attempt=2, last_error="", raw=None) for key in "ab"
    )
    recovery.record_retry(first)
    recovery.record_retry(second)
    recovery.record_settled([first])
    assert recovery._waiting_lanes == {"b"}
