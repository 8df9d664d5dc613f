"""Tries the values of the source as the load will convert them, and reports what it would change or reject.

The source's server only selects the rows in doubt, so that a column whose type is certain to fit costs almost nothing.
"""

import contextlib
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.values import ZERO_DATE, convert_value, has_python_form
from collect_node._plugin.evolution import convert_column, holds_plain_text, parse_json_texts
from collect_node.plugin import Field, Type
from node.commands.migrate.structure.conversions import UNITS, ValueConverter, choose_conversion, holds_type
from node.commands.migrate.structure.inventory import choose_schema
from node.commands.migrate.structure.plan import Conversion, Finding, ValueFinding
from node.commands.migrate.structure.row_checks import check_values
from node.commands.migrate.structure.rule_trial import MISFIT, RuleTrial
from node.commands.migrate.structure.value_changes import choose_value_change
from plugins.mysql.dialect import Mysql
from plugins.postgresql.dialect import Postgresql
from plugins.shared.options.credential_names import Certainty, rate_credential
from plugins.sql.database import EVERY_ROW, TIME_KINDS, Column, Database, SqlCondition, TableSchema
from plugins.sql.reading.keyless_scan import SnapshotScan
from plugins.sql.reading.probing import probe_fields
from plugins.sql.reading.relation import Relation, build_relation

PAGE_ROWS = 5000
EXAMPLE_LENGTH = 40
_SURROGATE = re.compile("[\\udc80-\\udcff]")
"""Stands for a byte in a text of SQLite that is not UTF-8."""
_NUL_ESCAPE = re.compile(r"(?<!\\)(\\\\)*\\u0000")
_NULL = ValueFinding("obstacle", "null", "NULL, which the sink's column refuses")
_NUL = ValueFinding("obstacle", "nul", "the character NUL, which PostgreSQL's text and jsonb cannot hold")
_ZERO_DATE = ValueFinding("loss", "zero-date", "a zero date, for which PostgreSQL has only NULL")
_BLOB = ValueFinding(
    "loss",
    "blobs",
    "a BLOB, which would arrive as text in Base64",
    "give all values of the column one class with CAST(... AS BLOB) or CAST(... AS TEXT) in the source",
)


async def describe_values(source: Database, name: str, described: TableSchema) -> Relation:
    """Return a table with the types and the values that the load will read."""
    relation = build_relation(source, (choose_schema(source), name), described, (), children=False)
    probed = await probe_fields(source, relation, is_final=False)
    return relation.read_exactly(source, probed, lambda *_: None, typed=True)


class ColumnTrial:
    """The trial of one `column` of the source's `table`, whose values go into the sink's column `target`.

    `accepted`: the user's names and patterns, which may choose a unit. None: the migration has chosen the type of
    `target` for these values, so they get no `Conversion`.
    """

    def __init__(
        self,
        databases: tuple[Database, Database],
        table: str,
        column: Column,
        target: Field,
        accepted: Sequence[str] | None = None,
    ) -> None:
        self._source, self._sink = databases
        self._table = table
        self._subject = f"{table}.{column.name}"
        self.column = column
        self.target = target
        self._accepted = accepted or ()
        self._conversion = None if accepted is None else choose_conversion(column.field, target)
        self._needs_conversion = not column.inferred  # SQLite gets no further rows, so its values decide
        self._counts = Counter[ValueFinding]()
        self._examples = dict[ValueFinding, str]()
        self._given: Sequence[Any] = ()
        """The values of the current page, as the source has them."""

    @property
    def keeps_values_apart(self) -> bool:
        """Whether two different values are certain to stay different."""
        kinds = {self.column.value_type.kind, self.target.type.kind}
        is_same = len(kinds) == 1 and self._conversion is None and not self.column.inferred
        return kinds <= set(types.INTEGER_RANGES) or (
            (is_same or kinds <= {"text", "binary"}) and not self.target.is_padded
        )

    def choose_conversion(self) -> Conversion | None:
        """Return the conversion for the plan, if the column needs one. Call it after the trial."""
        if self._conversion is None or not self._needs_conversion:
            return None
        return replace(self._conversion, unit=self._conversion.unit or self._choose_unit("", is_shown=False))

    def list_findings(self) -> Iterator[Finding]:
        for finding, count in self._counts.items():
            yield finding.describe_rows(self._table, self.column.name, count, self._examples[finding])

    # ---- the rows in doubt

    def list_suspect_conditions(self) -> Iterator[str]:
        """Yield conditions, one of which holds for each value that may be changed or rejected."""
        source = self._source
        given = self.column.field
        name = self.column.quoted
        if given.nullable and not self.target.nullable:
            yield f"{name} {source.reader.choose_null_test(self.column)}"
        if choose_value_change(source, self._sink, given, self.target):
            yield EVERY_ROW.text
        if given.native == self.target.native or given.type == types.NULL:
            return

        yield from self._list_type_conditions()
        if given.inferred and given.type.kind in ("text", "json"):
            # SQLite (`inferred`) may hold bytes, NUL or invalid UTF-8 in a text column, so all but plain ASCII is in
            # doubt.
            yield f"typeof({name}) = 'blob' OR instr({name}, char(0)) OR {name} GLOB '*[^' || char(1) || '-~]*'"
        elif isinstance(source, Mysql) and given.type.kind == "text":
            # PostgreSQL cannot store the character NUL, neither in text nor as an escape in jsonb.
            yield f"instr(CAST(CONVERT({name} USING utf8mb4) AS BINARY), x'00')"
        elif isinstance(source, Mysql) and given.type.kind == "json":
            yield f"instr({name}, 'u0000')"
        elif isinstance(source, Mysql) and given.type.kind in TIME_KINDS:
            # MySQL may hold zero dates, and days that their month does not have.
            day = f"dayofmonth({name})"
            yield f"year({name}) * month({name}) * {day} = 0 OR {day} > 28 AND {day} > dayofmonth(last_day({name}))"

    def _list_type_conditions(self) -> Iterator[str]:
        name = self.column.quoted
        own = self.column.value_type
        target = self.target.type
        limits = (0, 1) if target.kind == "boolean" else types.INTEGER_RANGES.get(target.kind)
        if self._sink.writer.build_value_check(self.target):
            yield EVERY_ROW.text
        elif holds_type(self.column.field, self.target):
            return
        elif own.kind in types.INTEGER_RANGES and limits:
            yield f"{name} NOT BETWEEN {limits[0]} AND {limits[1]}"
        elif own.kind == target.kind == "text":
            text = f"{name}::text" if isinstance(self._source, Postgresql) else name
            yield f"length({text}) > {target.length}"
        else:
            yield EVERY_ROW.text

    # ---- the values

    def try_values(self, values: list[Any]) -> list[Any]:
        """Return the values as the sink would get them, or `MISFIT`."""
        self._given = values
        field = self.column.field
        misfits = dict.fromkeys(_find_texts(values if field.inferred else (), _SURROGATE.search), "it is not UTF-8")

        if self._conversion:
            converter = self._create_converter(self._conversion)
            field = converter.field
            values, unconverted, findings = converter.convert_values(values)
            misfits = unconverted | misfits
            self._needs_conversion |= bool(findings)
            for finding, indexes in findings.items():
                indexes.sort(key=lambda index: not self._given[index])  # an empty value is a poor example
                self._count(finding, indexes, f" -> {_format_value(values[indexes[0]])}")

        if change := choose_value_change(self._source, self._sink, field, self.target):
            self._count(change.finding, [index for index, value in enumerate(values) if change.changes(value)])
        stored, unfit = self._fit_values(field, values)
        for index in self._count_refusals(values, stored, unfit | misfits):
            stored[index] = MISFIT
        return stored

    def _create_converter(self, conversion: Conversion) -> ValueConverter:
        """Return the converter for the current page. The first values that need a unit choose it."""
        if not conversion.unit:
            guess, is_shown = ValueConverter(conversion, self.column.field).guess_unit(self._given)
            conversion = replace(conversion, unit=guess and self._choose_unit(guess, is_shown=is_shown))
        self._conversion = conversion
        return ValueConverter(conversion, self.column.field)

    def _choose_unit(self, guess: str, *, is_shown: bool) -> str:
        """Return the unit of the column.

        An accepted name overrides any guess. A pattern does not override a unit that the values show.
        """
        names = {unit: f"{unit}:{self._subject}" for unit in (guess, *UNITS)}
        chosen = [unit for unit, name in names.items() if name in self._accepted]
        if guess and not is_shown:
            chosen += [unit for unit, name in names.items() for each in self._accepted if fnmatchcase(name, each)]
        return chosen[0] if chosen else guess

    def _fit_values(self, field: Field, values: list[Any]) -> tuple[list[Any], dict[int, str]]:
        """Do what the sink does to the values of a column that it may not change."""
        writer = self._sink.writer
        target = self.target
        misfits = dict[int, str]()
        if target.type.kind == "json" and holds_plain_text(field):
            values, misfits = parse_json_texts(values)
        if not (writer.is_verbatim(target, field) or has_python_form(values, target.type)):
            own = None if field.inferred else field.type
            values, unfit = convert_column(values, own, target.type, self._store_special)
            misfits = unfit | misfits
        if is_kept := writer.build_value_check(target):
            fitting = (index for index, value in enumerate(values) if value is not None and index not in misfits)
            misfits |= {index: "the column would change it" for index in fitting if not is_kept(values[index])}
        return list(values), misfits

    def _store_special(self, target: Type, value: Any) -> Any:
        if isinstance(self._source, Mysql) and str(value).startswith("0000") and not ZERO_DATE.fullmatch(value):
            raise ValueError("the year 0 does not exist")
        if self._sink.writer.can_store_special(target, value):
            return value
        if ZERO_DATE.fullmatch(str(value)):
            return None
        raise ValueError(f"{self._sink.name} has no such value")

    def _count_refusals(self, values: list[Any], stored: list[Any], misfits: Mapping[int, str]) -> list[int]:
        """Count what the sink makes of `values`, and return the indexes of those that it rejects."""
        target = self.target
        nulls = [index for index, value in enumerate(stored) if value is None and index not in misfits]

        # A time that has become null was a zero date.
        zeros = [index for index in nulls if values[index] is not None and target.type.kind in TIME_KINDS]
        nuls = _find_texts(stored, self._sink.writer.explain_refusal)
        if isinstance(self._sink, Postgresql) and self._sink.writer.is_binary_json(target):
            nuls += _find_texts(stored, lambda text: "u0000" in text and _NUL_ESCAPE.search(text))

        if self.column.inferred and target.type.kind == "text":
            self._count(_BLOB, [index for index, value in enumerate(values) if type(value) is bytes])
        self._count(_ZERO_DATE if target.nullable else _ZERO_DATE._replace(severity="obstacle"), zeros)
        refused_nulls = [] if target.nullable else nulls
        self._count(_NULL, sorted(set(refused_nulls) - set(zeros)))
        self._count(_NUL, [index for index in nuls if index not in misfits])
        self._count(self._describe_misfit(), list(misfits), f": {next(iter(misfits.values()), '')}")
        return [*misfits, *nuls, *refused_nulls]

    def _describe_misfit(self) -> ValueFinding:
        target = self.target
        if target.type.kind in TIME_KINDS:
            kind = "invalid-date"
        elif "binary" in (self.column.value_type.kind, target.type.kind):
            kind = "bytes"
        else:
            kind = "too-long" if target.type.length else "misfit"
        declaration = target.native[1] if target.native else target.type
        problem = f"a value that does not fit into the sink's {declaration}"
        return ValueFinding("obstacle", kind, problem)

    def _count(self, finding: ValueFinding, indexes: Sequence[int], outcome: str = "") -> None:
        """Count the values of the current page that have a finding.

        The first becomes the example, unless it may be a secret: plans are printed and stored.
        """
        if not indexes:
            return
        self._counts[finding] += len(indexes)
        value = self._given[indexes[0]]
        may_be_secret = rate_credential(self.column.name, f"{value!s:.200}") >= Certainty.POSSIBLE
        if value is None or (may_be_secret and self.target.type.kind not in TIME_KINDS):
            example = outcome if finding.severity == "obstacle" else ""
        else:
            if self.column.value_type.kind == "binary":
                value = convert_value(value, Type("binary"))
            example = f", such as {_format_value(value)}{outcome}"
        self._examples.setdefault(finding, example)


def _find_texts(values: Iterable[Any], test: Callable[[str], object]) -> list[int]:
    return [index for index, value in enumerate(values) if isinstance(value, str) and test(value)]


def _format_value(value: Any) -> str:
    text = repr(value[:EXAMPLE_LENGTH]) if isinstance(value, str | bytes) else str(value)
    return text if len(text) <= EXAMPLE_LENGTH else f"{text[:EXAMPLE_LENGTH]}..."


async def try_columns(
    source: Database, table: Relation, trials: Sequence[ColumnTrial], rules: RuleTrial | None = None
) -> list[Finding]:
    """Give each trial its values in doubt. `rules` gets all values of its columns, as the sink would."""
    conditions = {trial: list(trial.list_suspect_conditions()) for trial in trials}
    ruled = rules.list_columns() if rules else set()
    whole = [trial for trial in trials if EVERY_ROW.text in conditions[trial] or trial.target.name in ruled]
    partial = [trial for trial in trials if conditions[trial] and trial not in whole]
    cases = " ".join(
        f"WHEN {condition} THEN 1" for trial in partial for condition in conditions[trial]
    )  # SQLite limits ORs

    # One scan reads only the rows in doubt, and another all rows of the columns that need them.
    for chosen, where in ((partial, SqlCondition(f"CASE {cases} END = 1")), (whole, EVERY_ROW)):
        if not chosen:
            continue
        relation = replace(table, columns={trial.column.name: trial.column for trial in chosen})
        scan = SnapshotScan(source, relation, relation.order, [where])
        async with contextlib.aclosing(scan.read_slices(None, None, PAGE_ROWS)) as slices:
            async for page, _ in slices:
                stored = {
                    trial.target.name: trial.try_values(scan.convert_column(page.rows, trial.column.name))
                    for trial in chosen
                }
                if rules and chosen is whole:
                    await rules.try_rows(stored)

    findings = await check_values(source, table.name, [(trial.column, trial.target) for trial in trials])
    return findings + [finding for trial in trials for finding in trial.list_findings()]
