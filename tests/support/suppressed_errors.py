"""Fails a test during which any process has suppressed an unexpected exception; see `node.execution.host.fallbacks`.

A test that provokes one on purpose calls `take_tracebacks`.
"""

import os
import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest

from node.execution.host.fallbacks import TRACEBACKS_VARIABLE


def pytest_configure(config: pytest.Config) -> None:
    folder = tempfile.TemporaryDirectory(prefix="collect-tracebacks-")
    config.add_cleanup(folder.cleanup)
    os.environ[TRACEBACKS_VARIABLE] = str(Path(folder.name, "tracebacks.txt"))


@pytest.hookimpl(wrapper=True, tryfirst=True)  # after the fixtures have stopped their nodes
def pytest_runtest_teardown() -> Generator[None]:
    yield
    if tracebacks := take_tracebacks():
        pytest.fail(f"A job has hidden a bug by taking a slower path.\n{tracebacks}", pytrace=False)


def take_tracebacks() -> str:
    """Return the tracebacks since the last call."""
    path = Path(os.environ[TRACEBACKS_VARIABLE])
    if not path.exists():
        return ""
    return path.replace(path.with_suffix(".taken")).read_text(encoding="utf-8")
