import pytest


@pytest.fixture(autouse=True)
def walks_count_as_quick(monkeypatch):
    """After a slow walk over its queue, a source finds late rows later. A busy machine must not cause that."""
    monkeypatch.setattr("streamfw_postgres.consume.queue_scanner._SLOW_TICK_SECONDS", 3600.0)
