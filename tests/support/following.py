"""Runs `collect copy --follow`, changes its source, and waits until the sink has caught up."""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.node.commands.copy.conftest import COMMAND, run_copy
from tests.support.psql import ORDERS, ROWS, run_psql
from tests.support.waiting import block_until

LEFT = """
    SELECT slot_name FROM pg_replication_slots WHERE database = current_database()
    UNION ALL SELECT pubname FROM pg_publication
"""
SHOP = f"{ORDERS}; CREATE TABLE tags (id int PRIMARY KEY); INSERT INTO tags VALUES (1)"
CHANGES = """
    DELETE FROM orders WHERE random() < 0.1; UPDATE orders SET total = total + 1 WHERE random() < 0.1;
    INSERT INTO orders SELECT max(id) + 1, 1, 'new' FROM orders; INSERT INTO tags SELECT max(id) + 1 FROM tags
"""
LOG, OUTPUT = Path("follow.log"), Path("follow.out")
ONCE = ("--follow", "--set", "source.idle_timeout=0.1")
FAST_RETRIES = ("--set", "retry.max_delay=10ms")


def wait_for(condition: Callable[[], object]) -> None:
    block_until(condition, LOG.read_text, every=0.1)


@contextlib.contextmanager
def follow_source(
    *arguments: str, code: int = 0, stop: int = signal.SIGINT, ready: str = "Following changes"
) -> Iterator[None]:
    """Run the block once the tables are loaded. Then press Ctrl-C, which a terminal sends to the whole group."""
    with LOG.open("w") as log, OUTPUT.open("w") as output:
        command = [*COMMAND, *arguments, "--follow"]
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=log, start_new_session=True)
    try:
        wait_for(lambda: ready in LOG.read_text() or child.poll() is not None)
        assert child.poll() is None, LOG.read_text()
        yield
        os.killpg(child.pid, stop if code >= 0 else -code)
        assert child.wait(120) == code, LOG.read_text()
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()
    assert "Traceback" not in LOG.read_text()


def is_equal(source: str, sink: str) -> bool:
    return run_psql(source, ROWS.format("orders")) == run_psql(sink, ROWS.format("orders"))


def forget_state() -> None:
    shutil.rmtree(Path.home(), ignore_errors=True)


def catch_up(*arguments: str, is_fresh: bool = True) -> str:
    if is_fresh:
        forget_state()
    done = run_copy(*arguments, *ONCE)
    assert done.returncode == 0, done.stderr
    return done.stderr
