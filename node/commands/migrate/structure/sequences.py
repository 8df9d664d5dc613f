"""Lets the sink's sequences and AUTO_INCREMENT counters continue where those of the source stand."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from collect_node._data.types import INTEGER_RANGES
from node.commands.migrate.structure.inventory import choose_schema, quote_table
from node.commands.migrate.structure.plan import SequencePair, StructurePlan
from node.commands.migrate.structure.quoting import quote_text
from plugins.mysql.dialect import Mysql
from plugins.postgresql.dialect import Postgresql
from plugins.sql.database import Database, Row

SELECTS_PER_STATEMENT = 100
MAX_PLAIN_ID = 10**9 - 1
"""A larger number is taken for a time since 1970, a size or a hash, unless its column is unique or named `id`."""
_NUMBERED_TEXTS = """
SELECT adrelid::regclass::text, attname::text FROM pg_attrdef JOIN pg_class AS own ON own.oid = adrelid
JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum JOIN pg_type ON pg_type.oid = atttypid AND typcategory = 'S'
WHERE pg_get_expr(adbin, adrelid) ~ 'nextval[(]' AND relkind = 'r' AND relpersistence <> 't'
  AND has_table_privilege(adrelid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE')"""
"""The text columns whose default has a number from a sequence, as in `INV-9000`."""


class SequenceState(NamedTuple):
    """The position and the limits of a sequence. `is_unused`: it still stands at its start."""

    next_value: int
    increment: int = 1
    minimum: int = 1
    maximum: int = 2**64
    is_unused: bool = False


class LaggingSequence(NamedTuple):
    """A counter of the sink whose next value must become `wanted`."""

    pair: SequencePair
    state: SequenceState
    wanted: int

    @property
    def name(self) -> str:
        return (self.pair.sink_sequence or self.pair.sink_table).replace('"', "").replace("`", "")


async def set_sequences(source: Database, sink: Database, plan: StructurePlan) -> None:
    """Move each counter to the source's next value, and past the values of its column. None goes back."""
    statements = []
    for pair, state, wanted in await find_lagging_sequences(source, sink, plan):
        if not pair.sink_sequence:
            statements.append(f"ALTER TABLE {quote_table(sink, pair.sink_table)} AUTO_INCREMENT = {wanted}")
            continue
        previous = wanted - state.increment
        position = f"{previous}, true" if state.minimum <= previous <= state.maximum else f"{wanted}, false"
        if isinstance(sink, Postgresql):
            statements.append(f"SELECT setval({quote_text(pair.sink_sequence)}, {position})")
        else:
            statements.append(f"DO SETVAL({pair.sink_sequence}, {position})")
    if statements:
        await sink.execute_script(";\n".join(statements))


async def find_lagging_sequences(source: Database, sink: Database, plan: StructurePlan) -> list[LaggingSequence]:
    """Find the counters of the sink that would hand out a value that the source or a row has used."""
    pairs = plan.sequences
    source_values = await _read_source_values(source, pairs)
    sink_sequences = await _read_sequences(sink, {pair.sink_sequence for pair in pairs} - {""})
    sink_counters = {} if all(pair.sink_sequence for pair in pairs) else await read_table_counters(sink)
    extremes = await _read_extremes(sink, pairs, sink_sequences)
    highest_ids = await _read_highest_ids(sink, plan) if any(pair.passes_all_ids for pair in pairs) else []

    lagging = dict[str, LaggingSequence]()
    for pair in pairs:
        state = sink_sequences.get(pair.sink_sequence) or SequenceState(sink_counters.get(pair.sink_table, 1))
        direction = 1 if state.increment > 0 else -1
        name = pair.sink_sequence or pair.sink_table

        # The counter must reach each of these values.
        candidates = list(source_values[pair])
        if pair in extremes:
            candidates.append(extremes[pair] + direction)
        if pair.passes_all_ids:  # a whole increment, since an application may use the block below each value
            values = (highest * direction + state.increment for highest in highest_ids)
            candidates += [value for value in values if state.minimum <= value <= state.maximum]
        if name in lagging:  # several columns may share a sequence
            candidates.append(lagging[name].wanted)

        wanted = max(candidates, key=direction.__mul__, default=state.next_value)

        # A sequence that has wrapped around (CYCLE) stands before its start, where the sink's new one still is.
        has_cycled = plan.route == "same engine" and state.is_unused and wanted != state.next_value
        if (wanted - state.next_value) * direction > 0 or has_cycled:
            lagging[name] = LaggingSequence(pair, state, wanted)
    return list(lagging.values())


async def _read_source_values(source: Database, pairs: Sequence[SequencePair]) -> dict[SequencePair, list[int]]:
    """Read for each pair the next values of its counter and its sequence in the source, as far as it has them."""
    sequences = await _read_sequences(source, {pair.source_sequence for pair in pairs} - {""})
    counters = await read_table_counters(source) if any(pair.source_table for pair in pairs) else {}
    values: dict[SequencePair, list[int]] = {}
    for pair in pairs:
        values[pair] = [counters[pair.source_table]] if pair.source_table in counters else []
        if pair.source_sequence:
            values[pair].append(sequences[pair.source_sequence].next_value)
    return values


async def _read_extremes(
    sink: Database, pairs: Sequence[SequencePair], states: Mapping[str, SequenceState]
) -> dict[SequencePair, int]:
    """Read the furthest value, in the direction of its sequence, of each column that has a sequence and values."""
    with_column = [pair for pair in pairs if pair.sink_column and pair.sink_sequence]
    rows = await _fetch_each(sink, [_select_extreme(sink, pair, states[pair.sink_sequence]) for pair in with_column])
    return {pair: int(row[0]) for pair, row in zip(with_column, rows, strict=True) if row[0] is not None}


async def read_table_counters(db: Database) -> dict[str, int]:
    """Read the next value of each table that has AUTO_INCREMENT in MySQL, or has used AUTOINCREMENT in SQLite."""
    if isinstance(db, Mysql):
        await db.execute("SET @collect = 0 /*!80000 , information_schema_stats_expiry = 0 */")  # or it is a day old
        rows = await db.fetch_rows(
            "SELECT table_name, auto_increment FROM information_schema.tables "
            "WHERE table_schema = DATABASE() AND auto_increment IS NOT NULL"
        )
    elif await db.fetch_rows("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'"):
        rows = await db.fetch_rows("SELECT name, seq + 1 FROM sqlite_sequence")
    else:
        rows = ()
    return {table: int(value) for table, value in rows}


async def _read_highest_ids(sink: Database, plan: StructurePlan) -> list[int]:
    """Read the highest absolute value of each loaded column that may hold ids."""
    highest = []
    tables = await sink.catalog.describe_tables(choose_schema(sink), [pair.sink for pair in plan.tables])
    for name, table in tables.items():
        keys = {index.columns for index in table.indexes if index.unique}
        selects = []
        for column in table.columns.values():
            kind = column.value_type.kind
            if kind in INTEGER_RANGES or (kind == "decimal" and not column.value_type.scale):
                limit = 2**63 - 1 if (column.name,) in keys or column.name.lower() == "id" else MAX_PLAIN_ID
                is_id = f"{column.quoted} BETWEEN -{limit} AND {limit}"
                selects.append(f"max(CASE WHEN {is_id} THEN abs(CAST({column.quoted} AS DECIMAL(20))) END)")
        if selects:
            [row] = await sink.fetch_rows(f"SELECT {', '.join(selects)} FROM {quote_table(sink, name)}")  # noqa: S608
            highest += [int(value) for value in row if value is not None]
    if isinstance(sink, Postgresql):
        highest += await _read_highest_text_numbers(sink)
    return highest


async def _read_highest_text_numbers(sink: Database) -> list[int]:
    """Read the highest number within each of the `_NUMBERED_TEXTS`."""
    highest = []
    for relation, name in await sink.fetch_rows(_NUMBERED_TEXTS):
        numbers = f"{relation} AS own, regexp_matches(own.{sink.quote_name(name)}, '[0-9]{{1,9}}(?![0-9])', 'g')"
        [[value]] = await sink.fetch_rows(f"SELECT max(hit.digits[1]::int) FROM {numbers} AS hit(digits)")  # noqa: S608
        if value:
            highest.append(value)
    return highest


def _select_extreme(sink: Database, pair: SequencePair, state: SequenceState) -> str:
    column = sink.quote_name(pair.sink_column)
    extreme = "max" if state.increment > 0 else "min"
    within = f"{column} BETWEEN {state.minimum} AND {state.maximum}"
    return f"CAST({extreme}({column}) AS DECIMAL(20)) FROM {quote_table(sink, pair.sink_table)} WHERE {within}"


async def _read_sequences(db: Database, names: Collection[str]) -> dict[str, SequenceState]:
    """Read the states of sequences by their quoted names.

    MariaDB shows only the end of the values that it has cached, which is past those that it has handed out.
    """
    if isinstance(db, Postgresql):
        selects = [
            "last_value::numeric + is_called::int * seqincrement, seqincrement, seqmin, seqmax, "
            f"last_value = seqstart AND NOT is_called FROM {name}, pg_sequence "
            f"WHERE seqrelid = {quote_text(name)}::regclass"
            for name in names
        ]
    else:
        selects = [f"next_not_cached_value, increment, minimum_value, maximum_value, 0 FROM {name}" for name in names]
    rows = await _fetch_each(db, selects)
    return {
        name: SequenceState(int(next_value), increment or 1, minimum, maximum, bool(is_unused))
        for name, (next_value, increment, minimum, maximum, is_unused) in zip(names, rows, strict=True)
    }


async def _fetch_each(db: Database, selects: Sequence[str]) -> list[Row]:
    """Fetch the single row of each query with few statements. `selects`: their text after SELECT."""
    rows = list[Row]()
    for start in range(0, len(selects), SELECTS_PER_STATEMENT):
        parts = enumerate(selects[start : start + SELECTS_PER_STATEMENT])
        fetched = await db.fetch_rows(
            " UNION ALL ".join(f"SELECT {n}, {select}" for n, select in parts) + " ORDER BY 1"
        )
        rows += [tuple(row)[1:] for row in fetched]
    return rows
