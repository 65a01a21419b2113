"""The pace of measurements in the background."""

from types import SimpleNamespace

from streamfw.util.pace import WANTED_FOR_SECONDS, MeasurementPace


def test_a_measurement_is_wanted_for_a_while_and_rests_by_its_duration(monkeypatch):
    now = 0.0
    monkeypatch.setattr("streamfw.util.pace.time", SimpleNamespace(monotonic=lambda: now))
    pace = MeasurementPace(100)
    assert not pace.is_wanted
    pace.record_read()
    now += WANTED_FOR_SECONDS - 1
    assert pace.is_wanted
    now += 1
    assert not pace.is_wanted
    assert [pace.cooldown_after(seconds) for seconds in (0.5, 60, 0.25)] == [50, 600, 25]

    pace = MeasurementPace(200, samples=3, max_initial_cooldown=60, warm_up=0.1)
    assert [pace.cooldown_after(0.5) for _ in range(5)] == [60, 60, 80, 100, 100]
    assert pace.cooldown_after(30) == 100  # One measurement has waited for a lock.
    assert [pace.cooldown_after(30) for _ in range(2)] == [100, 600]
    assert pace.cooldown_after(0.001) == 0.2
