"""Background work of a node."""

import asyncio

from structlog.testing import capture_logs

from node.service import BackgroundTasks


async def test_background_work_that_fails_is_logged_and_work_that_ends_is_not() -> None:
    async def ends() -> None:
        return

    async def fails() -> None:
        raise OSError(5, "Input/output error")

    background = BackgroundTasks()
    with capture_logs() as logged:
        for coroutine in (ends(), fails(), asyncio.sleep(3600)):
            background.spawn_task(coroutine)
        await asyncio.sleep(0)
        await background.stop()
    (entry,) = logged
    assert (entry["log_level"], "Input/output error" in entry["error"]) == ("critical", True)
    assert "fails" in entry["part"]
