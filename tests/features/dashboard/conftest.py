import pytest

from streamfw.dashboard import watcher
from streamfw.memory import MemoryBroker

from .kit import shop, visiting


@pytest.fixture(autouse=True)
def no_rest(monkeypatch):
    """A stalled machine must not make the dashboard rest for minutes."""
    monkeypatch.setattr(watcher, "COOLDOWN_FACTOR", 0)


@pytest.fixture
async def app():
    made = shop(MemoryBroker())
    async with made.running(on_failure=lambda error: None):
        yield made


@pytest.fixture
async def visitor(app):
    async with visiting(app) as made:
        yield made
