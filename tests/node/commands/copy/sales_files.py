"""Writes and reads files of sales, and starts a copy that a test can interrupt."""

import contextlib
import os
import pty
import random
import subprocess
from collections.abc import Iterator
from pathlib import Path

import duckdb

from tests.node.commands.copy.conftest import COMMAND

SLOWLY = ("--set", "limits.rate=1500/s")


def write_sales(name: str, rows: int, seed: int = 0) -> None:
    rng = random.Random(seed)
    notes = ["plain", '"a,b"', '"say ""hi"""', '"two\nlines"', "Zürich"]
    lines = (f"{n},{rng.randrange(10**9)},{rng.choice(notes)}\n" for n in range(rows))
    Path(name).write_text("id,total,note\n" + "".join(lines))


def select_rows(name: str) -> list[tuple[object, ...]]:
    return duckdb.execute(f"SELECT id::BIGINT, total::BIGINT, note FROM '{name}'").fetchall()


@contextlib.contextmanager
def run_until_rows(*arguments: str) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Start a copy on a terminal, and wait until its progress bar shows rows."""
    terminal, child = pty.openpty()
    with subprocess.Popen([*COMMAND, *arguments], stdin=child, stderr=child, start_new_session=True) as process:
        os.close(child)
        try:
            shown = b""
            while b",000 rows" not in shown and b",500 rows" not in shown and b",250 rows" not in shown:
                shown += os.read(terminal, 4096)
            yield process, terminal
        finally:
            process.kill()
            os.close(terminal)
