"""Lets several tasks append to one folder. The first is its owner, and the others are *guests*.

    <folder>/_commits/@guests/<task>   the identity of a guest, unless its receipt has it; see `receipts`

All share the publish log, which orders runs as if they were of one task. So a guest's run appears there under an
alias, in the generation of the owner. Nobody replaces the rows of a shared folder, unless it takes the folder over.
"""

import hashlib
import secrets
from typing import TypeVar

from msgspec.structs import replace

from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.tables import MAX_LISTED_WRITERS, build_foreign_rows_error
from collect_node.plugin import RunSummary, SinkContext, SinkHistory
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import COMMITS_FOLDER, FolderOwner, to_file_name
from plugins.files.writing.log import ALIAS_MARK, PublishedRun, PublishLog, read_log
from plugins.files.writing.receipts import FolderReceipts

GUESTS_FOLDER = f"{COMMITS_FOLDER}/@guests"
RunT = TypeVar("RunT", SinkContext, RunSummary)


def get_identity_path(task: str) -> str:
    return f"{GUESTS_FOLDER}/{to_file_name(task)}"


def read_guest_identity(store: FileStore, task: str, receipts: FolderReceipts | None = None) -> str:
    """Return the identity of a task; "" if it is no guest. `receipts`: by default the current ones."""
    if identity := store.read_file(get_identity_path(task)):
        return identity.decode()
    receipt = (receipts or FolderReceipts(store, read_log(store))).find_receipt(task)
    return receipt.identity if receipt else ""


def find_guest_history(store: FileStore, log: PublishLog, task: str) -> SinkHistory | None:
    """Return the last run and the bookmarks of a guest; None if it has published nothing."""
    if task in log.guests:
        return log.guests[task]
    receipt = FolderReceipts(store, log).find_receipt(task)
    return receipt.history if receipt else None


def list_writers(
    store: FileStore, log: PublishLog, owner: FolderOwner, receipts: FolderReceipts, task: str = ""
) -> dict[str, str]:
    """Return `SinkHistory.others` for a new task."""
    guests = [guest for guest in log.guests if guest != task][: MAX_LISTED_WRITERS - 1]
    return {owner.task: owner.identity} | {guest: read_guest_identity(store, guest, receipts) for guest in guests}


def find_receipted_run(store: FileStore, log: PublishLog, guest: RunT) -> PublishedRun | None:
    """Return a guest's run without its parts, if a receipt says that it is published."""
    receipt = FolderReceipts(store, log).find_receipt(guest.task)
    if receipt is None or (receipt.generation, receipt.run) != (guest.generation, guest.run):
        return None
    return PublishedRun(run=guest.run, generation=guest.generation, complete=True, shards=receipt.shards)


def find_published_run(store: FileStore, log: PublishLog, run: RunT, guest: RunT | None) -> PublishedRun | None:
    """Find a run in the receipts or in the log. `guest`: the run whose alias it is."""
    if guest is not None:
        if receipted := find_receipted_run(store, log, guest):
            return receipted
        if log.has_receipts and guest.task not in log.guests:  # it has no run in the log, so no page needs to be read
            return None
    return log.find_run(store, run.generation, run.run)


def write_guest_identity(store: FileStore, task: str, identity: str) -> None:
    store.make_folder(GUESTS_FOLDER)
    store.replace_file(get_identity_path(task), identity.encode())


def alias_run(log: PublishLog, run: RunT) -> RunT:
    """Return a guest's run as the log has it. It ranks after the last replacement, and is the same until the next."""
    result = log.select_result()
    digest = hashlib.blake2b(f"{run.task} {run.generation} {run.run}".encode(), digest_size=6).hexdigest()
    name = max(run.run, result.floor[2] if result.floor else "")
    return replace(run, run=f"{name}{ALIAS_MARK}{digest}", generation=result.generation, replaces=False)


def name_last_run(log: PublishLog, run: str) -> str:
    """Name the rows of guests with receipts. The name ranks after all visible runs, so that no page changes."""
    newest = max([run, *log.select_result().runs]).partition(ALIAS_MARK)[0]
    # The letter s sorts after the hexadecimal digits of an alias.
    return f"{newest}{ALIAS_MARK}s{log.sequence:010d}-{secrets.token_hex(4)}"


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
    log.has_receipts = False
    return had_guests
