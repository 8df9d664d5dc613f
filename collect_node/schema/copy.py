"""The result of `collect copy`, which `--output json` prints."""

from typing import Literal

import msgspec

from collect_node._plugin.faults import Fault

ARGUMENTS_FROM_STDIN = "--arguments-from-stdin"
"""As the only argument of `collect`: read the arguments as a line of JSON, and stop when standard input closes."""
STOP_TIMEOUT = 30.0
"""Seconds that such a child gets to commit what it has read, before it is killed."""

_MAX_NAMED_FIELDS = 4


class CopiedTable(msgspec.Struct, kw_only=True):
    """One table, collection or set of files of a copy. `name` is "" if the source has no tables.

    `rows` were written to `destination`. `error` says why the table was not copied.
    """

    name: str
    rows: int = 0
    destination: str = ""
    dead_letters: int = 0
    error: str | None = None


class CopyFailure(msgspec.Struct, kw_only=True):
    """Why a copy failed. `code` is a short, stable word such as "usage" or "unreachable"; `message` is for people."""

    code: str
    message: str
    fault: Fault | None = None


class CopyResult(msgspec.Struct, kw_only=True):
    """What one call of `collect copy` has done.

    - `state`: "succeeded" (exit code 0), "partial" if there are dead letters or only some tables were copied (exit
      code 3), or "failed" (exit code 1, or 2 for a wrong argument).
    - `rows`: the rows that were written, including those of an interrupted call that this one has continued.
    - `dead_letters`: the number of rejected rows. `dead_letters_file` is a JSON Lines file that lists them.
    - `changed_values`: counts, by field and reason, of the values that could not be stored exactly.
    - `left_out`: the objects of the source database that the sink lacks, by kind, such as
      `{"view": ["totals"], "index": ["users(name)"]}`.
    - `replaced_types`: the columns that are stored as another type, such as `{"citext as text": ["users.handle"]}`.
    - `unlisted`: the kinds of objects that the source may hide from its user, so that `left_out` lacks them. Each has
      the privilege that would show them, such as `{"trigger": "TRIGGER"}`.
    - `stale_tables`: the tables that an earlier call has copied, and that the source no longer has. Their copies stay.
    - `notes`: the lines about these four fields that the command prints, because they are new, and those about
      widened columns. With `--follow`, it lacks those that were printed after the first load.
    - `failed_targets_file`: a list of all targets that have failed, which `--targets` can read.
    - `targets`: how many of a list were copied. `failed_targets`: the errors of up to 1,000 others, by id. The state is
      "partial" if there are both.
    - `resumed`: the call has continued an interrupted copy.
    - `overlaps`: `rows` may include rows that an earlier call has copied. An incremental copy into a database reads
      the rows with the last cursor value again.
    - `followed`: the call has followed a log. `rows` then counts the loaded rows and the changes of all tables, and the
      `tables` have no counts of their own.
    """

    state: Literal["succeeded", "partial", "failed"]
    rows: int = 0
    seconds: float = 0.0
    destination: str = ""
    tables: list[CopiedTable] = []
    dead_letters: int = 0
    dead_letters_file: str | None = None
    changed_values: dict[str, int] = {}
    left_out: dict[str, list[str]] = {}
    replaced_types: dict[str, list[str]] = {}
    unlisted: dict[str, str] = {}
    stale_tables: list[str] = []
    notes: list[str] = []
    warnings: list[str] = []
    resumed: bool = False
    error: CopyFailure | None = None
    overlaps: bool = False
    followed: bool = False
    targets: int = 0
    failed_targets: dict[str, str] = {}
    failed_targets_file: str | None = None

    def describe_changed_values(self) -> list[str]:
        """Return one sentence for each entry of `changed_values`, or one for all if many have the same reason."""
        by_reason: dict[str, dict[str, int]] = {}
        for entry, count in self.changed_values.items():
            by_reason.setdefault(entry.rpartition(": ")[2], {})[entry] = count

        sentences = []
        for reason, counts in by_reason.items():
            if len(counts) > _MAX_NAMED_FIELDS:
                places = ", ".join(entry.removesuffix(f": {reason}") for entry in list(counts)[:_MAX_NAMED_FIELDS])
                others = len(counts) - _MAX_NAMED_FIELDS
                sentences.append(f"{sum(counts.values()):,} values changed in {places} and {others:,} more: {reason}")
            else:
                for entry, count in counts.items():
                    noun = "value" if count == 1 else "values"
                    sentences.append(f"{count:,} {noun} changed in {entry}")
        return sentences
