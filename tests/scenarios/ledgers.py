"""Read a node's ledgers from its disk without the node, for an independent comparison."""

import itertools
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from state import envelope, snapshot
from state.envelope import Envelope, Writer
from state.ledger import Ledger
from state.storage.archive import Archive
from state.storage.log import Log


def read_ledgers(data: Path) -> dict[int, Ledger]:
    """The ledgers in the archive and the log of this data directory. It reads a copy of them."""
    by_author: dict[tuple[int, str], dict[int, Envelope]] = {}

    def add_envelope(payload: bytes, _: object) -> None:
        item = envelope.decode_envelope(payload)
        by_author.setdefault((item.slot, item.author), {}).setdefault(item.seq, item)

    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder)
        shutil.copytree(data / "log", copy / "log")
        _copy_archive(data, copy)
        Log.open(copy / "log", add_envelope).close()
        archive = Archive(copy / "archive.sqlite")
        bases = [snapshot.decode_snapshot(data) for data in archive.iter_snapshots()]
        archive.close()
    ids = itertools.count(1 << 40)
    ledgers: dict[int, Ledger] = {}
    for beginning in bases:
        ledgers[beginning.slot] = Ledger(beginning.slot, lambda: next(ids))
        ledgers[beginning.slot].merge_snapshot(beginning)
    for (slot, author), items in sorted(by_author.items()):
        ledger = ledgers.setdefault(slot, Ledger(slot, lambda: next(ids)))
        first = ledger.heads.get(Writer(author), 0) + 1
        for seq in itertools.takewhile(items.__contains__, itertools.count(first)):
            ledger.apply_envelope(items[seq])
    return ledgers


def _copy_archive(data: Path, copy: Path) -> None:
    """A running node may write meanwhile. Copies of the files would then not fit together."""
    with (
        closing(sqlite3.connect(f"{(data / 'archive.sqlite').as_uri()}?mode=ro", uri=True)) as source,
        closing(sqlite3.connect(copy / "archive.sqlite")) as target,
    ):
        source.backup(target)


def read_contents(data: Path) -> dict[int, tuple[dict[str, int], bytes]]:
    """slot -> (heads, content hash)."""
    return {
        slot: ({str(author): head for author, head in ledger.heads.items()}, ledger.hash_content())
        for slot, ledger in read_ledgers(data).items()
    }
