"""Lets several tasks append to one folder. The first is its owner, and the others are *guests*.

    <folder>/_commits/@guests/<task>   the identity of a guest

All share the publish log, which orders runs as if they were of one task. So a guest's run appears there under an
alias, in the generation of the owner. Nobody replaces the rows of a shared folder, unless it takes the folder over.
"""

import hashlib
from typing import TypeVar

from msgspec.structs import replace

from collect_node.plugin import RunSummary, SinkContext, SinkHistory
from collect_node.plugin.bookmarks import advance_bookmarks
from collect_node.plugin.tables import build_foreign_rows_error
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import COMMITS_FOLDER, to_file_name
from plugins.files.writing.log import ALIAS_MARK, PublishLog

GUESTS_FOLDER = f"{COMMITS_FOLDER}/@guests"
RunT = TypeVar("RunT", SinkContext, RunSummary)


def read_guest_identity(store: FileStore, task: str) -> str:
    return (store.read_file(f"{GUESTS_FOLDER}/{to_file_name(task)}") or b"").decode()


def write_guest_identity(store: FileStore, task: str, identity: str) -> None:
    store.make_folder(GUESTS_FOLDER)
    store.replace_file(f"{GUESTS_FOLDER}/{to_file_name(task)}", identity.encode())


def alias_run(log: PublishLog, run: RunT) -> RunT:
    """Return a guest's run as the log has it. It ranks after the last replacement, and is the same until the next."""
    result = log.select_result()
    digest = hashlib.blake2b(f"{run.task} {run.generation} {run.run}".encode(), digest_size=6).hexdigest()
    name = max(run.run, result.floor[2] if result.floor else "")
    return replace(run, run=f"{name}{ALIAS_MARK}{digest}", generation=result.generation, replaces=False)


def require_append(log: PublishLog, run: RunT, path: str, *, is_guest: bool) -> None:
    """Raise Permanent if a run would have to replace earlier rows in a shared folder."""
    last = log.get_history(run.task if is_guest else None)
    starts_over = run.generation > last.generation or (run.replaces and run.run > last.run)
    if log.guests and starts_over and (last.run or not is_guest):
        raise build_foreign_rows_error(f"folder {path!r}")


def record_guest_run(log: PublishLog, run: RunSummary) -> None:
    """Update the history of a guest. Raises Permanent as `advance_bookmarks` does."""
    last = log.get_history(run.task)
    generation, name = max((last.generation, last.run), (run.generation, run.run))
    history = SinkHistory(generation=generation, run=name, bookmarks=advance_bookmarks(last.bookmarks, run))
    log.guests = log.guests | {run.task: history}


def forget_guests(log: PublishLog) -> bool:
    """Let their rows count as those of the owner. Returns whether there were any."""
    had_guests = bool(log.guests)
    log.guests = {}
    return had_guests
