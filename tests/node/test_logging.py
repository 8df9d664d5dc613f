"""What the log of a node shows of an exception."""

import asyncio
import ssl
import subprocess
import sys

import pytest
import uvloop

from node.logs import report_loop_error

SCRIPT = """
import logging, structlog
from node.__main__ import configure_logging
from node.config.config import load_config
configure_logging(load_config(None, {"COLLECT_LOG__FORMAT": CHOSEN}, {}))
def fail():
    password = "-".join(("canary", "99"))
    raise ValueError("oops")
for log in (logging.getLogger("other"), structlog.get_logger()):
    try:
        fail()
    except ValueError:
        log.exception("it failed")
"""


@pytest.mark.parametrize("form", ["text", "json"])
def test_tracebacks_show_no_local_variables(form: str) -> None:
    script = SCRIPT.replace("CHOSEN", repr(form))
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stderr.count("it failed") == 2
    assert done.stderr.count("ValueError: oops") == 2
    assert "canary-99" not in done.stderr


@pytest.mark.parametrize(("error", "is_logged"), [(ssl.SSLError("handshake"), False), (KeyError("bug"), True)])
def test_only_the_failure_of_an_abandoned_connection_is_not_logged(
    caplog: pytest.LogCaptureFixture, error: Exception, *, is_logged: bool
) -> None:
    async def abandon_future() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(report_loop_error)
        loop.create_future().set_exception(error)

    uvloop.run(abandon_future())
    assert ("never retrieved" in caplog.text) == is_logged
