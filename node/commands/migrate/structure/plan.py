"""What a migration will do to the structure of the sink, and what it has found. All of it can be stored as JSON."""

import shlex
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Literal, NamedTuple, get_args

import msgspec

Route = Literal["prepared", "same engine", "translated"]
"""Where the structure comes from: the sink has it already, the source's own statements, or a translation of them."""
Severity = Literal["note", "loss", "obstacle"]
"""A note needs no answer. The user must accept a loss by name. An obstacle cannot be accepted, and must be removed."""
Phase = Literal["tables", "indexes", "cutover", "validation", "finish"]
"""When a statement runs.

- tables: before the load. Types, functions, tables with their primary keys, defaults, checks, and views.
- indexes: after the load, side by side.
- cutover: after the last comparison. Foreign keys without a look at the rows, and triggers. It takes no time.
- validation: checks the rows against the foreign keys, side by side.
- finish: fills materialized views, and turns on row-level security and scheduled events.
"""
PHASES: tuple[Phase, ...] = get_args(Phase)
LEAVE_OUT = "leave the table out with --exclude"
"""The remedy that every finding about one table has."""
SINK_SEQUENCE = "sink-sequence"
"""The kind of the findings that `--advance-sequence` answers."""
TIME_ZONE = "time-zone"
"""The kind of the notes that name the columns whose times gain or lose a zone."""


def format_exclusion(table: str) -> str:
    """Return the option that leaves a table of the source out, for a shell."""
    return f"--exclude {shlex.quote(table)}"


class Finding(msgspec.Struct, frozen=True):
    """Something that will not arrive as it is, or that is wrong in the sink.

    `kind`: lower-case words with hyphens, such as `zero-date`. `subject`: the object, such as `teams.founded_on`.
    `definition`: the source's statement for an object that is not created.
    """

    severity: Severity
    kind: str
    subject: str
    message: str
    remedy: str = ""
    definition: str = ""

    @property
    def name(self) -> str:
        """The name by which the user accepts it. It is the same in every run."""
        return f"{self.kind}:{self.subject}" if self.subject else self.kind

    def is_named_by(self, pattern: str) -> bool:
        """Check a name, or a pattern such as `view:*`."""
        return pattern == self.name or fnmatchcase(self.name, pattern)


class ValueFinding(NamedTuple):
    """What may happen to a value. `problem` follows "a row has". The default `remedy` is to correct the rows."""

    severity: Severity
    kind: str
    problem: str
    remedy: str = ""

    def describe_rows(self, table: str, column: str, count: int, example: str = "") -> Finding:
        """Return the finding for the `count` rows with such a value."""
        remedies = {"note": "", "loss": "correct the rows in the source", "obstacle": advise_correction(table)}
        message = count_rows(count, self.problem + example)
        return Finding(self.severity, self.kind, f"{table}.{column}", message, self.remedy or remedies[self.severity])


def count_rows(count: int, problem: str) -> str:
    return f"1 row has {problem}" if count == 1 else f"{count:,} rows have {problem}"


def advise_correction(table: str) -> str:
    return f"correct the rows in the source, or leave the table out with {format_exclusion(table)}"


class Conversion(msgspec.Struct, frozen=True, kw_only=True):
    """How the values of the source's `column` get the type `target`; see `conversions`.

    `unit`: the unit of the numbers which stand for times; "" if the plan has seen none. `time_digits`: the fractional
    digits that the sink keeps; -1 for a date. `padded_length`: the source pads bytes to this length with zeros.
    `zone`: times gain or lose their zone in it. UTC is left unset, since any new option starts an unfinished copy over.
    """

    column: str
    target: str
    unit: str = ""
    time_digits: int = 0
    padded_length: int = 0
    zone: str | msgspec.UnsetType = msgspec.UNSET


class CatalogEntry(msgspec.Struct, frozen=True):
    """An object in the catalogue of a database, such as a constraint, an index or a trigger.

    `table`: qualified as in `plugins.shared.tables.names`; "" if it belongs to none. `definition`: "" if it is not
    compared.
    `is_in_force`: it is valid and enabled.
    """

    kind: str
    table: str
    name: str
    definition: str = ""
    is_in_force: bool = True

    @property
    def subject(self) -> str:
        return ".".join(filter(None, (self.table, self.name)))


class DdlStatement(msgspec.Struct, frozen=True):
    """SQL for the sink that creates one object. `kind` and `subject` name the object as in a `Finding`.

    `settings`: the MySQL session variables that it needs, as the text after SET.
    `table`: the one of which the object is a part.
    """

    phase: Phase
    kind: str
    subject: str
    sql: str
    settings: str = ""
    table: str = ""


class TablePair(msgspec.Struct, frozen=True):
    """A table whose rows are loaded. Names in PostgreSQL are qualified as in `plugins.shared.tables.names`.

    `columns`: each column of the source that is loaded -> its name in the sink. `skipped_columns`: the others.
    `rows`: an estimate. `log_gap`: why the source's log misses some changes of the table; "" if it has all.
    """

    source: str
    sink: str
    columns: dict[str, str]
    skipped_columns: tuple[str, ...] = ()
    rows: int | None = None
    log_gap: str = ""
    conversions: tuple[Conversion, ...] = ()


class SequencePair(msgspec.Struct, frozen=True, kw_only=True):
    """A counter of the sink, and the one in the source that it continues.

    Each side is a quoted `sequence`, or else the counter of a `table`: AUTO_INCREMENT, or SQLite's AUTOINCREMENT. The
    source may have neither. With `sink_column`, the counter must also be past the values of that column. With
    `passes_all_ids`, its column is unknown, and it must be past the ids of all loaded tables.
    """

    source_sequence: str = ""
    source_table: str = ""
    sink_sequence: str = ""
    sink_table: str = ""
    sink_column: str = ""
    passes_all_ids: bool = False


class StructurePlan(msgspec.Struct, kw_only=True):
    """The plan for one migration. Its statements are those that apply if the user accepts every loss.

    Store it before the first statement runs: a sink that has the tables looks like a prepared one to a new plan.
    `expected`: what the sink's catalogue must have in the end.
    """

    route: Route
    tables: list[TablePair] = []
    findings: list[Finding] = []
    statements: list[DdlStatement] = []
    sequences: list[SequencePair] = []
    expected: list[CatalogEntry] = []

    def list_open_findings(self, accepted: Iterable[str]) -> list[Finding]:
        """List the obstacles, and the losses that none of these names or patterns accepts."""
        patterns = list(accepted)

        def is_open(finding: Finding) -> bool:
            if finding.severity == "loss":
                return not any(map(finding.is_named_by, patterns))
            return finding.severity == "obstacle"

        return list(filter(is_open, self.findings))

    def format_script(self) -> str:
        """Return all statements in their order, for the user to read."""
        parts = []
        for phase in PHASES:
            statements = [statement for statement in self.statements if statement.phase == phase]
            if statements:
                parts.append(f"-- Phase: {phase}")
            for statement in statements:
                if statement.settings:
                    parts.append(f"SET {statement.settings};")
                parts.append(f"{statement.sql};")
        return "".join(f"{part}\n\n" for part in parts)

    def format_omitted_objects(self) -> str:
        """Return the source's statements for the objects that are not created; "" if there are none."""
        return "".join(
            f"-- {' '.join(finding.name.split())}\n{finding.definition.rstrip().rstrip(';')};\n\n"
            for finding in self.findings
            if finding.definition
        )
