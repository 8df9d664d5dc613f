"""Builds rows of the archive."""

from state.snapshot import StoredFact
from state.storage.archive import ArchiveRow, compress_facts


def make_row(
    submission: str, *, ended_ms: int = 1000, lasting: bool = False, states: dict[str, int] | None = None
) -> ArchiveRow:
    facts = [StoredFact(f"b|{submission}|0|a.1", b"spec" * 100), StoredFact(f"r|{submission}|0|x|a.1", b"run", 7, 3, 1)]
    return ArchiveRow(
        submission,
        ended_ms,
        lasting,
        "t",
        "name" if lasting else None,
        states or {"succeeded": 2},
        compress_facts(facts),
    )
