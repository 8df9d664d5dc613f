"""Makes a node refuse submissions as if it were overloaded."""

import pytest

from node.runtime.health import SubmitThrottle
from node.startup.app import NodeApp
from tests.support.waiting import NEVER, wait_until


class Overload:
    """Makes a node judge itself overloaded, with no allowance left. `refusals`: how many submits it has refused."""

    def __init__(self, app: NodeApp, monkeypatch: pytest.MonkeyPatch) -> None:
        self.refusals = 0
        self._health = app.health
        self._admit_submit = app.health.throttle.admit_submit
        monkeypatch.setattr(SubmitThrottle, "RETRY_AFTER", 0.1)
        monkeypatch.setattr(SubmitThrottle, "MAX_DEBT", NEVER)
        monkeypatch.setattr(app.health._lag_meter, "_judge_load", lambda *_: None)
        monkeypatch.setattr(app.health.throttle, "admit_submit", self._count_refusal)

    def _count_refusal(self) -> None:
        self.refusals += 1
        self._admit_submit()
        self.refusals -= 1

    async def begin(self) -> None:
        self._health._lag_meter.is_overloaded = True
        await wait_until(lambda: self._health.throttle.cause)
        self._health.throttle.charge_tasks(1_000_000)

    async def end(self, *, after_refusals: int = 0) -> None:
        await wait_until(lambda: self.refusals >= after_refusals)
        self._health._lag_meter.is_overloaded = False
        await wait_until(lambda: not self._health.throttle.cause)
