"""`SyncApp`: publishing from a program without an event loop."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from streamfw import App, subscriber
from streamfw.broker import Connection
from streamfw.errors import BrokerUnavailable, PublishError
from streamfw.integrations.sync import SyncApp
from streamfw.memory.broker import MemoryBroker
from tests.helpers import eventually_blocking


def made(seen: list[int], strict_names: bool = False) -> SyncApp:
    @subscriber("orders")
    async def ship(order: int) -> int:
        seen.append(order)
        return 2 * order

    return SyncApp(App(ship, broker=MemoryBroker(), strict_names=strict_names))


def test_from_several_threads() -> None:
    seen: list[int] = []
    events = made(seen)
    threads = [threading.Thread(target=events.publish, args=("orders", number)) for number in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(events.publish_many("orders", [20, 21], key_of=str)) == 2
    assert events.request("orders", 22, int) == 44
    eventually_blocking(lambda: sorted(seen) == list(range(23)))
    events.close()
    assert not events.app.health().ok
    events.publish("orders", 23)
    eventually_blocking(lambda: 23 in seen, message="the next publish starts it again")
    events.close()


def test_errors_reach_the_caller() -> None:
    events = made([], strict_names=True)
    with pytest.raises(PublishError):
        events.publish("ordres", 1)
    events.close()


async def test_it_refuses_to_block_an_event_loop() -> None:
    with pytest.raises(RuntimeError, match="would block the event loop"):
        made([]).publish("orders", 1)


def test_a_broker_that_is_away() -> None:
    class Away(MemoryBroker):
        def new_connection(self) -> Connection:
            raise BrokerUnavailable("nobody answers")

    with pytest.raises(BrokerUnavailable, match="nobody answers"):
        SyncApp(App(broker=Away()), wait=0.1).publish("orders", 1)


def test_after_a_fork_it_says_what_is_wrong(tmp_path: Path) -> None:
    script = tmp_path / "forking.py"
    script.write_text(
        """
import os, warnings
from streamfw import App
from streamfw.errors import NotRunning
from streamfw.integrations.sync import SyncApp
events = SyncApp(App(broker="memory://"))
events.publish("orders", 1)
warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # from Python 3.12 on
if os.fork() == 0:
    try:
        events.publish("orders", 2)
    except NotRunning as error:
        os.write(1, str(error).encode())
    os._exit(0)
os.wait()
"""
    )
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=30, env=dict(os.environ))
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("this process was forked from one that had already published")


def test_unique_messages_and_using_none() -> None:
    events = SyncApp(App(broker="memory://"))
    try:
        events.publish("orders", 0, using=None)
        first, second = (events.publish_unique("orders", n, "key", using=None) for n in (1, 2))
    finally:
        events.close()
    assert (second.how, second.message_id) == ("kept", first.message_id)
