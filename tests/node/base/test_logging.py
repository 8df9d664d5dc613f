"""What the log of a node shows of an exception."""

import asyncio
import ssl
import subprocess
import sys

import pytest
import uvloop

from node.base.logs import mask_fields, report_loop_error

SCRIPT = """
import logging, structlog
from node.__main__ import configure_logging
from node.config.config import load_config
configure_logging(load_config(None, {"COLLECT_LOG__FORMAT": CHOSEN}, {}))
def fail():
    password = "-".join(("canary", "99"))
    raise ValueError(f"oops at https://example.org/?a={password}")
for log in (logging.getLogger("other"), structlog.get_logger()):
    try:
        fail()
    except ValueError:
        log.exception("it failed")
"""


@pytest.mark.costly
@pytest.mark.parametrize("form", ["text", "json"])
def test_tracebacks_show_no_local_variables_or_parameters(form: str) -> None:
    script = SCRIPT.replace("CHOSEN", repr(form))
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stderr.count("it failed") == 2
    assert done.stderr.count("ValueError: oops") == 2
    assert "canary-99" not in done.stderr


@pytest.mark.parametrize(
    ("value", "masked"),
    [
        ("GET https://me:p@ss@example.org/a?b=1&c=2: 404", "GET https://***@example.org/a?***: 404"),
        ("retries exceeded with url: /a?4711 (timeout)", "retries exceeded with url: /a?*** (timeout)"),
        ("/a?$filter=b eq 1&c=4711", "/a?*** eq 1&c=***"),
        ("jdbc:sqlserver://db;pin=4711", "jdbc:sqlserver://db;pin=***"),
        ("RequestInfo(headers=<CIMultiDictProxy('Team': '4711')>)", "RequestInfo(headers=***"),
        ("> X-Team: 4711\nsent", "> X-Team: ***\nsent"),
        ([{"headers": {"Team": "4711"}, "status": 404}], [{"headers": "***", "status": 404}]),
        (OSError("/a?b=4711"), "OSError('/a?***')"),
        ("did you mean 'id'? Set key=id", "did you mean 'id'? Set key=id"),
    ],
)
def test_a_line_keeps_no_values_of_a_request(value: object, masked: object) -> None:
    assert mask_fields({"error": value}) == {"error": masked}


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
