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
    """The outcome for one table, collection or set of files of a copy.

    Attributes:
        name: The name of the table. It is empty if the source has no tables.
        rows: The number of rows that were written.
        destination: Where they were written.
        dead_letters: The number of rows that were rejected.
        error: Why the table was not copied, if it has failed.

    """

    name: str
    rows: int = 0
    destination: str = ""
    dead_letters: int = 0
    error: str | None = None


class CopyFailure(msgspec.Struct, kw_only=True):
    """The reason why a copy has failed.

    Attributes:
        code: A short, stable word for the cause, such as `"usage"` or `"unreachable"`.
        message: The error and its remedy, for people.
        fault: The parts of the error, for programs.

    """

    code: str
    message: str
    fault: Fault | None = None


class CopyResult(msgspec.Struct, kw_only=True):
    """The outcome of one call of `copy` or `collect copy`.

    Attributes:
        state: `"succeeded"`, `"failed"`, or `"partial"` if there are dead letters or only some tables were copied. The
            command then exits with 0, 1 or 3, and with 2 for a wrong argument.
        rows: The number of rows that were written, including those of an interrupted call that this one has continued.
        seconds: The duration of the call, in seconds.
        destination: Where the rows were written.
        tables: The outcome for each table.
        dead_letters: The number of rows that were rejected.
        dead_letters_file: The path of a JSON Lines file that lists the rejected rows with their reasons.
        changed_values: The number of values that could not be stored exactly, by field and reason.
        left_out: The objects of the source database that the sink lacks, by kind, such as `{"view": ["totals"],
            "index": ["users(name)"]}`.
        replaced_types: The columns that are stored as another type, such as `{"citext as text": ["users.handle"]}`.
        unlisted: The kinds of objects that the source may hide from its user, so that `left_out` lacks them. Each has
            the privilege that would show them, such as `{"trigger": "TRIGGER"}`.
        stale_tables: The tables that an earlier call has copied, and that the source no longer has. Their copies stay.
        notes: The lines that the command prints about widened columns, and about what is new in `left_out`,
            `replaced_types`, `unlisted` and `stale_tables`. With `follow`, it lacks the lines that were printed after
            the first load.
        warnings: What you should know about the result, as sentences.
        resumed: Whether the call has continued an interrupted copy.
        error: Why the copy has failed.
        overlaps: Whether `rows` may include rows that an earlier call has copied. An incremental copy into a database
            writes the rows with the last cursor value again if one of them has changed.
        followed: Whether the call has followed a log. `rows` then counts the loaded rows and the changes of all tables,
            and the `tables` have no counts of their own.
        targets: The number of targets of a list that were copied.
        failed_targets: The errors of up to 1,000 targets that have failed, by id. The state is `"partial"` if others
            were copied.
        failed_targets_file: The path of a list of all targets that have failed, which you can pass as `targets`.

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
        """Describe the values that could not be stored exactly, in the words of the command.

        Returns:
            One sentence for each entry of `changed_values`. More than four fields with the same reason share one
            sentence.

        """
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
