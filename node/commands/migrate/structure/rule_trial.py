"""Lets PostgreSQL judge the converted values by the rules of a prepared table that only it knows.

These are checks, unique indexes, exclusion constraints, and types such as enums and domains. Each rule gets a temporary
table with only its columns, so one plan names all broken rules. A rule that the source enforces itself is not tried.
"""
# ruff: noqa: S608 -- identifiers are quoted

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from collect_node.plugin import Permanent
from node.commands.migrate.structure.inventory import quote_table
from node.commands.migrate.structure.plan import Finding, TablePair, advise_correction
from node.commands.migrate.structure.rehearsal import explain_refusal
from plugins.postgresql.dialect import Postgresql
from plugins.postgresql.types import FIRST_USER_OID, is_built_in
from plugins.shared.options.credential_names import Certainty, rate_credential
from plugins.sql.database import PLACEHOLDER, Column, Database, TableSchema

MISFIT = object()
"""Takes the place of a value that the load would reject before it reaches the server."""


class Rule(NamedTuple):
    """A rule on some `columns`. `kind`: "index", "constraint" or "type". A user's type has no `definition`."""

    kind: str
    name: str
    columns: list[str]
    definition: str


class RuleTrial:
    """The trial of the rules of one table. `columns`: the columns of the sink. `findings`: the result."""

    def __init__(self, sink: Database, pair: TablePair, columns: Mapping[str, Column]) -> None:
        self._sink = sink
        self._pair = pair
        self._columns = columns
        self._origins = {other: name for name, other in pair.columns.items()}
        self._rules = dict[str, Rule]()
        """The rules that no row has broken so far, by the name of the temporary table."""
        self._created = list[str]()
        self.findings = list[Finding]()

    def choose_rules(
        self, rules: Sequence[Rule], source_rules: Sequence[Rule], table: TableSchema, unchanged: Collection[str]
    ) -> None:
        """Choose the sink's rules that the source's rows may break.

        `table`: the table of the source. `unchanged`: its columns in which different values stay different.
        """
        enforced = [(rule.columns, rule.definition) for rule in source_rules]
        keys = [table.key, *(index.columns for index in table.indexes if index.unique)]
        for number, rule in enumerate(rules):
            # A rule can be tried only if the source supplies all its columns.
            if not rule.columns or not self._origins.keys() >= set(rule.columns):
                continue

            names = {self._origins[name] for name in rule.columns}

            # The source enforces the same rule, unless its older rows are unchecked (NOT VALID). A unique index on
            # plain columns also holds if these include a key of the source.
            is_plain_key = re.fullmatch(r"btree \([^()]*\)", rule.definition)
            is_enforced = (rule.columns, rule.definition) in enforced and not rule.definition.endswith("NOT VALID")
            is_enforced |= bool(is_plain_key) and any(key and names.issuperset(key) for key in keys)

            # A user's type has rules of its own, which may differ from those in the source.
            is_ordinary = rule.definition and all(is_built_in(self._columns[name].declaration) for name in rule.columns)
            if not (is_enforced and is_ordinary and names.issubset(unchanged)):
                self._rules[f"_collect_trial_{number}"] = rule

    def list_columns(self) -> set[str]:
        return {name for rule in self._rules.values() for name in rule.columns}

    async def try_rows(self, columns: Mapping[str, Sequence[Any]]) -> None:
        """Insert rows into the temporary table of each unbroken rule. `columns`: the values by the sink's names."""
        for table, rule in list(self._rules.items()):
            rows = [row for row in zip(*(columns[name] for name in rule.columns), strict=True) if MISFIT not in row]
            try:
                if rows:
                    await self._insert_rows(table, rule, rows)
            except (Permanent, ValueError) as error:
                del self._rules[table]
                self.findings.append(self._report_error(table, rule, error))

    async def aclose(self) -> None:
        if self._created:
            await self._sink.execute(f"DROP TABLE {', '.join(f'pg_temp.{table}' for table in self._created)}")

    async def _insert_rows(self, table: str, rule: Rule, rows: Sequence[Sequence[Any]]) -> None:
        sink = self._sink
        if table not in self._created:
            select = f"SELECT {sink.quote_columns(rule.columns)} FROM {quote_table(sink, self._pair.sink)}"
            addition = {
                "index": f"CREATE UNIQUE INDEX {sink.quote_name(rule.name)} ON {table} USING {rule.definition}",
                "constraint": f"ALTER TABLE {table} ADD CONSTRAINT {sink.quote_name(rule.name)} {rule.definition}",
            }.get(rule.kind, "")
            await sink.execute(f"CREATE TEMP TABLE {table} AS {select} WITH NO DATA; {addition}")
            self._created.append(table)
        columns = zip(rule.columns, zip(*rows, strict=True), strict=True)
        encoded = {name: sink.writer.encode_column(self._columns[name], values) for name, values in columns}
        async with sink.transaction():
            await sink.writer.insert_rows("pg_temp", table, encoded)

    def _report_error(self, table: str, rule: Rule, error: Permanent | ValueError) -> Finding:
        subject = f"{self._pair.source}.{','.join(self._origins[name] for name in rule.columns)}"
        reason = explain_refusal(error).replace(table, self._pair.sink)
        if isinstance(error, Permanent) and (table not in self._created or error.code not in ("value", "refused")):
            return Finding("note", "untried", subject, f"only the load will try the sink's {rule.kind}: {reason}")
        may_be_secret = max(map(rate_credential, rule.columns)) >= Certainty.POSSIBLE
        detail = None if may_be_secret else getattr(error.__cause__, "detail", None)
        message = f"the sink refuses a row: {reason:.300}" + (f". {detail:.200}" if detail else "")
        return Finding("obstacle", "refused", subject, message, advise_correction(self._pair.source))


async def read_rules(db: Database, tables: Sequence[str]) -> list[list[Rule]]:
    """Return the rules of each table. They are read only in PostgreSQL."""
    rules: list[list[Rule]] = [[] for _ in tables]
    if isinstance(db, Postgresql):
        for place, *rule in await db.fetch_rows(_RULES, [quote_table(db, table) for table in tables]):
            rules[place - 1].append(Rule(*rule))
    return rules


_RULES = f"""
WITH own(id, place) AS (SELECT * FROM unnest({PLACEHOLDER}::text[]::regclass[]) WITH ORDINALITY),
rules(id, place, kind, name, numbers, index, definition) AS (
  SELECT own.*, 'constraint', conname, conkey, conindid, pg_get_constraintdef(oid)
  FROM own JOIN pg_constraint ON conrelid = id AND contype IN ('c', 'x')
  UNION ALL
  SELECT own.*, 'index', relname, indkey::int2[], oid, substring(pg_get_indexdef(oid) FROM ' USING (.*)')
  FROM own JOIN pg_index ON indrelid = id AND indisunique JOIN pg_class ON oid = indexrelid
  UNION ALL
  SELECT own.*, 'type', attname, ARRAY[attnum], 0,
         CASE WHEN atttypid < {FIRST_USER_OID} THEN format_type(atttypid, atttypmod) ELSE '' END
  FROM own JOIN pg_attribute ON attrelid = id AND attnum > 0 JOIN pg_type ON oid = atttypid
  WHERE typtype = 'd' OR typname = 'timetz'
     OR typcategory NOT IN ('B', 'D', 'N', 'S') AND typname NOT IN ('bytea', 'uuid', 'json', 'jsonb'))
SELECT place, kind, name::text, ARRAY(
  SELECT attname::text FROM pg_attribute WHERE attrelid = id AND (attnum = ANY(numbers) OR attnum IN (
    SELECT refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = index AND refobjid = id))
  ORDER BY attname), definition
FROM rules ORDER BY 1, 2, 3"""
