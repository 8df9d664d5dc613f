"""The timer and the heartbeat, under a clock that the test moves."""

import asyncio
from collections.abc import Callable
from typing import cast

import pytest

from node.mesh.membership.timer import GRACE, LagAwareTimer, LoopHeartbeat


class FakeTimerHandle:
    def __init__(self, when: float, call: Callable[[], None]) -> None:
        self.when, self.call, self.cancelled = when, call, False

    def cancel(self) -> None:
        self.cancelled = True


class FakeLoop:
    """An event loop whose timers run only when the test advances the clock."""

    def __init__(self) -> None:
        self.time = 100.0
        self.timers: list[FakeTimerHandle] = []
        self.fired: list[float] = []
        self.late: list[float] = []
        self.alarm = LagAwareTimer(
            cast("asyncio.AbstractEventLoop", self),
            lambda: self.time,
            on_due=lambda: self.fired.append(self.time),
            on_late=self._on_late,
        )
        self.after_late: Callable[[], None] = lambda: None

    def call_later(self, delay: float, call: Callable[[], None]) -> FakeTimerHandle:
        self.timers.append(FakeTimerHandle(self.time + delay, call))
        return self.timers[-1]

    def advance_to(self, time: float) -> None:
        self.time = time
        due = [timer for timer in self.timers if timer.when <= time and not timer.cancelled]
        self.timers = [timer for timer in self.timers if timer not in due]
        for timer in due:
            timer.call()

    def _on_late(self, seconds: float) -> None:
        self.late.append(seconds)
        self.after_late()


def test_a_punctual_timer_fires_without_a_lateness_report() -> None:
    bench = FakeLoop()
    bench.alarm.set(101.0)
    bench.advance_to(100.9)
    assert bench.fired == []
    bench.advance_to(101.09)
    assert bench.fired == [101.09]
    assert bench.late == []
    assert bench.alarm.lag == pytest.approx(0.09)


def test_a_late_timer_reports_first_and_fires_after_the_grace_period() -> None:
    bench = FakeLoop()
    bench.alarm.set(100.2)
    bench.advance_to(100.5)
    assert bench.fired == []
    assert bench.late == [pytest.approx(0.3)]
    bench.advance_to(100.5 + GRACE + 5.0)
    assert bench.fired == [100.5 + GRACE + 5.0], "late again: it is judged all the same"
    assert len(bench.late) == 1


def test_a_timer_set_during_a_report_does_not_shorten_the_grace() -> None:
    bench = FakeLoop()
    bench.after_late = lambda: bench.alarm.set(100.3)
    bench.alarm.set(100.2)
    bench.advance_to(100.5)
    bench.advance_to(100.5 + GRACE / 2)
    assert bench.fired == []
    bench.advance_to(100.5 + GRACE)
    assert bench.fired == [100.5 + GRACE]


def test_setting_the_same_time_again_does_not_hide_lateness() -> None:
    bench = FakeLoop()
    bench.alarm.set(100.2)
    bench.time = 100.5
    bench.alarm.set(100.2)
    bench.advance_to(100.5)
    assert bench.late == [pytest.approx(0.3)]


def test_a_later_or_no_time_replaces_the_earlier() -> None:
    bench = FakeLoop()
    bench.alarm.set(100.2)
    bench.alarm.set(100.4)
    bench.advance_to(100.3)
    assert bench.fired == []
    bench.alarm.set(None)
    bench.advance_to(101.0)
    assert bench.fired == []
    bench.alarm.set(101.5)
    bench.alarm.cancel()
    bench.advance_to(102.0)
    assert bench.fired == []


def test_a_hanging_main_loop_is_reported_once() -> None:
    pulse = LoopHeartbeat()
    assert not pulse.detect_hang(100.0), "it has not begun yet"
    assert not pulse.record_beat(100.0)
    assert not pulse.detect_hang(104.9)
    assert pulse.detect_hang(105.0)
    assert not pulse.detect_hang(106.0)
    assert pulse.record_beat(110.0)
    assert not pulse.record_beat(110.1)
