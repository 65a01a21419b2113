"""The moment at which a process with a stuck task stops waiting for its other threads."""

from types import SimpleNamespace
from unittest.mock import Mock

from streamfw.app.stuck_tasks import StuckTaskMonitor


def test_a_thread_is_left_only_when_its_worker_has_noticed_the_end_of_the_drain():
    """Otherwise that worker would go on waiting, and its task would come again as after a kill."""
    slot = Mock(is_busy=True, has_timed_out=False, is_drained=True, in_thread=True)
    pump = SimpleNamespace(worker_pool=SimpleNamespace(workers={slot}, is_stopping=True))
    subscriber = SimpleNamespace(pump=pump, declaration=SimpleNamespace(handler=lambda: None))
    outliving = {}
    watch = StuckTaskMonitor(
        SimpleNamespace(subscribers=[subscriber], offload=SimpleNamespace(outliving_calls=outliving)), True
    )
    assert not watch._are_only_threads_left()
    outliving[slot] = Mock()
    assert watch._are_only_threads_left()
