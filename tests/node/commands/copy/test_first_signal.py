"""The first signal lets a copy clean up, whenever it arrives."""

import subprocess
import sys

import pytest

# The handler runs when the timeout has cancelled the task, but before the task has noticed that.
PROGRAM = """
import asyncio, signal
from node.commands.copy import session

handlers = {}
session.handle_signal = handlers.__setitem__

async def copy():
    try:
        async with asyncio.timeout(0):
            asyncio.get_running_loop().call_soon(handlers[signal.SIGTERM])
            await asyncio.Event().wait()
    except asyncio.CancelledError:
        print("cleaned up")

asyncio.run(session.run_until_signal(copy()))
"""


@pytest.mark.costly
def test_a_signal_during_a_timeout_is_not_taken_for_the_second() -> None:
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "cleaned up\n"
