"""Writes lists of targets for `collect copy`, and reads the result and the advice on retrying."""

import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import duckdb

from collect_node.schema.copy import CopyResult

LIST = ("--targets", "list.txt", "--set", "retry.attempts=1")
CRAWL = ("--source-format", "crawl", "--set", "source.delay=0")
DEAD_HOST = "http://127.0.0.4:9"


def write_list(lines: Iterable[str], name: str = "list.txt") -> None:
    Path(name).write_text("".join(f"{line}\n" for line in lines))


def select_rows(columns: str, table: str) -> list[Any]:
    return duckdb.execute(f"SELECT {columns} FROM '{table}' ORDER BY ALL").fetchall()


def find_retry_options(result: CopyResult) -> list[str]:
    (note,) = (text for text in result.notes if "failed targets" in text)
    return shlex.split(note.partition("repeat the command with ")[2])
