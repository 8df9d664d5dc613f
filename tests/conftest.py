"""With REQUIRE_ALL=1 in the environment nothing may be skipped: what is missing is a failure. Several processes get the
tests in the order that `tests.support.distribution` gives.

`make test` leaves out the tests with the marker `slow`: those that need a server (see `tests.support.servers`) or root,
and the long ones. CI also runs those of them that have the marker `core`. The marker `costly` gives both to a test that
would otherwise be quick. CONTRIBUTING.md explains the tiers.
"""

import faulthandler
import gc
import os
import re
import signal
import tempfile
import warnings
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from _pytest.faulthandler import fault_handler_stderr_fd_key
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from node.base.tuning import freeze_loaded_objects
from plugins.files.stores import uploads
from tests.support.distribution import distribute_tests
from tests.support.event_loops import patch_event_loops
from tests.support.outside_data import EXPECTS_PARQUET_CORPUS, PARQUET_CORPUS, install_flights
from tests.support.ports import NO_METADATA_SERVICE
from tests.support.repetitions import IS_CAMPAIGN, check_core_patterns, is_campaign_case, is_core_case

pytest_plugins = ["tests.forking.plugin", "tests.support.servers", "tests.support.suppressed_errors"]

# Every run draws the same examples, so that a commit passes or fails for good. `make fuzz` explores others.
settings.register_profile("explore", deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("repeatable", settings.get_profile("explore"), derandomize=True, database=None)
settings.load_profile("repeatable")

# A shell starts background jobs with SIGINT ignored, and their children inherit that. Some tests press Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)
patch_event_loops()

STATE_DIR = tempfile.TemporaryDirectory(prefix="collect-tests-")
os.environ["XDG_STATE_HOME"] = STATE_DIR.name
"""Nodes and clients of the tests meet here, apart from those of the user."""
for variable in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[variable]
os.environ.update(NO_METADATA_SERVICE)
REQUIRE_ALL = os.environ.get("REQUIRE_ALL", "") not in ("", "0")
SCENARIOS = (
    "tests/scenarios/",
    "tests/page/",
    "tests/docs/test_commands.py",
    "tests/docs/test_tasks.py",
    "tests/node/execution/workers/test_worker_faults.py",
    "tests/sim/test_drain.py",
    "tests/sim/test_regions",
    "tests/sim/test_simulation.py",
)
SLOW_MODULE_MARK = re.compile(r"^pytestmark = (\[[^]]*)?pytest\.mark\.(slow|costly)\b", re.MULTILINE)
MAX_FAILURE_CHARS = 2000
TEST_INDEX = pytest.StashKey[int]()


def pytest_sessionstart() -> None:
    """Hypothesis also draws the constants of the modules that are loaded, which depend on the tests that ran before."""
    if settings().derandomize:
        pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda _: False)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Imports leave little garbage, and looking for it takes a fifth of their time."""
    gc.disable()
    try:
        return (yield)
    finally:
        freeze_loaded_objects()
        gc.set_threshold(10_000)  # the default of 700 would scan each batch of rows many times
        gc.enable()


@pytest.fixture(autouse=True, scope="session")
def _read_new_files_at_once() -> None:
    """Thousands of tests read a file that they have just written."""
    uploads.CLOSED_SECONDS = 0.0


@pytest.fixture
def made_up_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the nodes of this process from signing in to the host of a connection that is added."""

    async def find_no_tls(*_: object) -> str:
        return ""

    monkeypatch.setattr("node.services.secrets.connection_tests.ConnectionTester.find_tls", find_no_tls)


@pytest.fixture(scope="session")
def installed_flights() -> None:
    install_flights()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """A run of the quick tests does not import modules that have none, since each of its processes would pay for it."""
    is_quick_run = config.getoption("markexpr") == "not slow"
    if not is_quick_run or not collection_path.match("test_*.py"):
        return None
    if collection_path.relative_to(config.rootpath).as_posix().startswith(SCENARIOS):
        return True
    if SLOW_MODULE_MARK.search(collection_path.read_text(encoding="utf-8")):
        return True
    return None  # False would overrule `--ignore`


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """This hook sees all cases of a test, even if the command line selects only one."""
    collected = yield
    if isinstance(collected, list):
        check_core_patterns(collected)
    return collected


@pytest.hookimpl(trylast=True)  # after `tests.support.servers` has marked the tests that need a server
def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.startswith(SCENARIOS) or item.get_closest_marker("root"):
        item.add_marker("slow")

    if item.get_closest_marker("parquet_corpus"):
        item.add_marker(pytest.mark.skipif(not PARQUET_CORPUS.is_dir(), reason="needs data; see CONTRIBUTING.md"))

    # Cases of the same test that need a server stay in their own tier.
    if item.get_closest_marker("costly") and not item.get_closest_marker("slow"):
        item.add_marker("slow")
        item.add_marker("core")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not IS_CAMPAIGN:
        config.hook.pytest_deselected(items=[item for item in items if is_campaign_case(item)])
        items[:] = [item for item in items if not is_campaign_case(item)]

    # `-m` sees only the name of a marker, and not the cases that its arguments choose.
    if config.getoption("markexpr") == "slow and core":
        config.hook.pytest_deselected(items=[item for item in items if not is_core_case(item)])
        items[:] = [item for item in items if is_core_case(item)]

    items[:] = distribute_tests(items, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")), lambda item: item.nodeid)
    for index, item in enumerate(items):
        item.stash[TEST_INDEX] = index


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if EXPECTS_PARQUET_CORPUS or not item.get_closest_marker("parquet_corpus"):
        _fail_if_skipped(report)
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """CI prints each failure at once, since a run that reaches its time limit prints no summary."""
    if REQUIRE_ALL and report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\nFAILED {report.nodeid}\n{report.longreprtext[-MAX_FAILURE_CHARS:]}", flush=True)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Some tests allow a driver to forget a socket. Free it behind them, or its warning fails any later test."""
    yield
    if item.get_closest_marker("filterwarnings") and not (nextitem and nextitem.get_closest_marker("filterwarnings")):
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            gc.collect()


@pytest.hookimpl(specname="pytest_runtest_teardown", trylast=True)
def pytest_end_shared_fixtures(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """A process may take over earlier tests of the same folder. They must not get a node that later tests have used."""
    if nextitem and nextitem.stash[TEST_INDEX] < item.stash[TEST_INDEX]:
        item.session._setupstate.teardown_exact(item.session)  # type: ignore[arg-type]  # the servers stay


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Restart the watchdog, which pytest stops when a test fails. The teardown that follows can still hang."""
    seconds = float(node.config.getini("faulthandler_timeout"))
    if seconds and isinstance(node, pytest.Item) and not node.config.getoption("usepdb"):
        faulthandler.dump_traceback_later(seconds, exit=True, file=node.config.stash[fault_handler_stderr_fd_key])


def _fail_if_skipped(report: Any) -> None:
    if REQUIRE_ALL and report.outcome == "skipped" and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        report.outcome = "failed"
        report.longrepr = f"REQUIRE_ALL is set, and this was to be left out. {reason}"
