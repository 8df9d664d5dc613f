"""The route from MySQL, MariaDB or SQLite to an empty PostgreSQL: writes the statements for the tables of the source.

What has no certain translation becomes a finding. Views, routines and triggers are never translated.
"""

import contextlib
import itertools
import re
from collections.abc import Iterator, Sequence

from collect_node.plugin import Permanent
from collect_node.plurals import abbreviate_names
from node.commands.migrate.structure.expressions import ExpressionTranslator, Term, classify_type, convert_term
from node.commands.migrate.structure.inventory import Inventory
from node.commands.migrate.structure.parsing import IndexPart, ParsedCheck, ParsedIndex
from node.commands.migrate.structure.plan import (
    LEAVE_OUT,
    CatalogEntry,
    DdlStatement,
    Finding,
    Phase,
    SequencePair,
    StructurePlan,
)
from node.commands.migrate.structure.postgresql_rights import find_default_privileges
from node.commands.migrate.structure.programs import find_hidden_objects, read_programs
from node.commands.migrate.structure.quoting import quote_name, quote_text
from node.commands.migrate.structure.rehearsal import explain_refusal, rehearse_plan, withdraw_statements
from node.commands.migrate.structure.row_checks import find_orphans
from node.commands.migrate.structure.source_tables import MAX_INDEX_BYTES, SourceColumn, SourceTables, TranslatedTable
from plugins.mysql.dialect import Mysql
from plugins.mysql.types import find_type_name
from plugins.sql.database import PLACEHOLDER, Database
from plugins.sql.tokens import NotUnderstood

MAX_NAMES = 8
"""Examples in a note."""
_IN_CATALOG = ("table", "constraint", "foreign-key", "index", "trigger")
_SQLITE_FOLDS = {"": "", "BINARY": "", "NOCASE": 'lower({} COLLATE "C")', "RTRIM": "rtrim({})"}
_SHAPES = ("geom", "point", "linestring", "polygon", "multi", "vector")
_REWRITE = "write it for PostgreSQL yourself"


async def plan_translation(source: Database, sink: Database, inventory: Inventory) -> StructurePlan:
    """Plan the tables in the sink's current schema."""
    [[schema]] = await sink.fetch_rows("SELECT current_schema()::text")
    if schema is None:
        raise Permanent(f"{sink.label}: the user's search_path names no schema that exists; create one", code="query")
    taken = await sink.fetch_rows(_RELATION_NAMES, schema)
    tables = SourceTables(source, inventory)
    await tables.read(sink)

    writer = _SchemaWriter(source, sink, schema, {*tables.tables, *(name for (name,) in taken)})
    await writer.add_sequences()
    for table in tables.tables.values():
        table_writer = _TableWriter(writer, table)
        await table_writer.translate_generated_columns()
        table_writer.write()
        await table_writer.add_foreign_keys(tables, inventory)

    plan = writer.plan
    withdraw_statements(plan, await rehearse_plan(sink, plan))
    created = {statement.subject for statement in plan.statements if statement.kind == "sequence"}
    plan.sequences = [pair for subject, pair in writer.sequences.items() if subject in created]
    plan.tables = [inventory.pair_table(name, writer.qualify(name)) for name in tables.tables]

    plan.findings += [*tables.findings, *writer.list_notes(tables)]
    plan.findings += await find_default_privileges(source, sink, [schema], only_tables=True)
    for program in await read_programs(source, inventory):
        message = f"{program.kind}s are not translated"
        plan.findings.append(Finding("loss", program.kind, program.name, message, _REWRITE, program.sql))
    if isinstance(source, Mysql):
        plan.findings += await find_hidden_objects(source, inventory)
    return plan


class _SchemaWriter:
    """What the tables share: the plan, and the names that are `taken` in the schema."""

    def __init__(self, source: Database, sink: Database, schema: str, taken: set[str]) -> None:
        self.source = source
        self.sink = sink
        self.schema = schema
        self.taken = taken
        self.is_mysql = isinstance(source, Mysql)
        self.plan = StructurePlan(route="translated")
        self.sequences = dict[str, SequencePair]()
        """By the subject of the statement that creates each."""
        self.free_sequences = dict[str, str]()
        self.renamed = list[str]()
        self.folded = list[str]()
        """The columns of unique keys that ignore case."""

    def qualify(self, name: str) -> str:
        return self.sink.qualify_table(self.schema, name)

    def quote(self, name: str) -> str:
        return quote_name(self.schema, name)

    def shorten_name(self, name: str, *, spare_bytes: int = 0) -> str:
        """Cut a name between two characters, so that it fits into the sink with bytes to spare."""
        while self.sink.editor.explain_long_name(name + "_" * spare_bytes):
            name = name[:-1]
        return name

    def choose_name(self, *wishes: str, taken: set[str] | None = None) -> str:
        """Take the first name that is free and short enough, or else the last one with a number."""
        if taken is None:
            taken = self.taken
        stem = self.shorten_name(wishes[-1], spare_bytes=5)
        names = itertools.chain(filter(None, wishes), (f"{stem}{number}" for number in itertools.count(1)))
        name = next(name for name in names if name not in taken and not self.sink.editor.explain_long_name(name))
        taken.add(name)
        return name

    async def add_sequences(self) -> None:
        """Plan the sequences of MariaDB."""
        source = self.source
        if not isinstance(source, Mysql):
            return
        for name in await source.catalog.list_sequences():
            quoted = source.quote_name(name)
            columns = "start_value, minimum_value, maximum_value, increment, cycle_option"
            [[start, low, high, increment, cycles]] = await source.fetch_rows(f"SELECT {columns} FROM {quoted}")  # noqa: S608
            options = f"START {start} MINVALUE {low} MAXVALUE {high} INCREMENT {increment or 1}"
            if cycles:
                options += " CYCLE"
            self.taken.add(name)
            self.free_sequences[name] = self.quote(name)
            self.sequences[name] = SequencePair(source_sequence=quoted, sink_sequence=self.quote(name))
            sql = f"CREATE SEQUENCE {self.quote(name)} {options}"
            self.plan.statements.append(DdlStatement("tables", "sequence", name, sql))

    def list_notes(self, tables: SourceTables) -> Iterator[Finding]:
        """Yield the notes on what the application may have to change."""
        message = "the application's own SQL, and the types that it expects, may need changes"
        if self.is_mysql:
            message += "; accents and trailing spaces now count in all comparisons, checks and unique keys"
        remedy = "if the application supports PostgreSQL, let it create its tables in the sink first"
        yield Finding("note", "translated", "", message, remedy)

        columns = {
            f"{name}.{each.name}": each for name, table in tables.tables.items() for each in table.columns.values()
        }
        names = [*tables.tables, *(column.name for column in columns.values())]
        if folded := ", ".join(dict.fromkeys(self.folded)):
            message = f"these columns stay unique whatever their case, by an index on lower(): {folded}"
            yield Finding("note", "unique-case", "", message)

        caseless = [name for name, column in columns.items() if _choose_fold(column, is_mysql=self.is_mysql)]
        capitalized = [name for name in dict.fromkeys(names) if name != name.lower()]
        retyped = [f"{name} as {column.declaration}" for name, column in columns.items() if column.is_retyped]
        updated = [name for name, column in columns.items() if column.parsed.on_update]
        listed = {
            "collation": (
                caseless,
                "text in {} ignored case, but PostgreSQL compares it exactly",
                "use lower() or ILIKE in the application's queries",
            ),
            "capitals": (
                capitalized,
                "names keep their capital letters: {}",
                "put them in double quotes in the application's queries",
            ),
            "types": (retyped, "the declared types do not fit the values or the keys, so the sink has {}", ""),
            "on-update": (updated, "a trigger does the work of ON UPDATE for {}", ""),
            "index-names": (self.renamed, "indexes whose names were taken or too long have new ones: {}", ""),
        }
        for kind, (examples, text, advice) in listed.items():
            if examples:
                yield Finding("note", kind, "", text.format(abbreviate_names(examples, MAX_NAMES)), advice)


def _choose_fold(column: SourceColumn, *, is_mysql: bool) -> str:
    """Return the `Term.fold` of a column."""
    if column.target.type.kind != "text":
        return ""
    if is_mysql:
        return "lower({})" if column.described.declaration.endswith("_ci") else ""
    return _SQLITE_FOLDS.get(column.parsed.collation, "")


class _TableWriter:
    """Writes the statements for one table."""

    def __init__(self, writer: _SchemaWriter, table: TranslatedTable) -> None:
        self._writer = writer
        self._table = table
        self._qualified = writer.qualify(table.name)
        self._quoted = writer.quote(table.name)
        self._constraints = set[str]()
        self._generated = dict[str, str]()
        self._terms = {
            key: Term(
                quote_name(column.name),
                classify_type(column.target.type),
                fold=_choose_fold(column, is_mysql=writer.is_mysql),
            )
            for key, column in table.columns.items()
        }
        self._translator = ExpressionTranslator(self._terms, writer.free_sequences, is_mysql=writer.is_mysql)

    def write(self) -> None:
        table = self._table
        self._create_table()
        for column in table.columns.values():
            self._add_column_rules(column)
        for check in table.parsed.checks:
            self._add_check(check)
        for index in table.parsed.indexes:
            self._add_index(index)
        self._add_update_trigger()
        self._add_comment(f"TABLE {self._quoted}", "", table.parsed.comment)
        for number, (text, part) in enumerate(table.parsed.unknown.items(), 1):
            self._report_loss("clause", str(number), f"`{part}` is not translated in `{text}`", text)
        if "PARTITION BY" in table.parsed.options:
            self._add_finding(Finding("note", "partitions", table.name, "it becomes one table without partitions"))

    def _add_finding(self, finding: Finding) -> None:
        self._writer.plan.findings.append(finding)

    def _report_loss(self, kind: str, name: str, message: str, definition: str) -> None:
        self._add_finding(Finding("loss", kind, f"{self._table.name}.{name}", message, _REWRITE, definition))

    @contextlib.contextmanager
    def _translate_or_report(self, kind: str, name: str, text: str, outcome: str = "") -> Iterator[None]:
        try:
            yield
        except NotUnderstood as error:
            self._report_loss(kind, name, f"{error} is not translated in `{' '.join(text.split())}`{outcome}", text)

    def _add_statement(self, phase: Phase, kind: str, name: str, sql: str, *, is_in_force: bool = True) -> None:
        entry = CatalogEntry(kind, self._qualified, name, is_in_force=is_in_force)
        plan = self._writer.plan
        plan.statements.append(DdlStatement(phase, kind, entry.subject, sql, table=self._qualified))
        if kind in _IN_CATALOG and phase != "validation":
            plan.expected.append(entry)

    def _add_comment(self, target: str, name: str, comment: str, phase: Phase = "tables") -> None:
        if comment:
            sql = f"COMMENT ON {target} IS {quote_text(comment.replace(PLACEHOLDER, ''))}"
            self._add_statement(phase, "comment", name, sql)

    def _name_constraint(self, given: str, *words: str) -> str:
        return self._writer.choose_name(given, "_".join((self._table.name, *words)), taken=self._constraints)

    def _create_table(self) -> None:
        table = self._table
        for name in (table.name, *(column.name for column in table.columns.values())):
            if self._writer.sink.editor.explain_long_name(name):
                subject = table.name if name == table.name else f"{table.name}.{name}"
                remedy = f"rename it in the source, or {LEAVE_OUT}"
                self._add_finding(Finding("obstacle", "name", subject, "PostgreSQL allows only 63 bytes", remedy))

        items = list(map(self._format_column, table.columns.values()))
        if table.key:
            name = self._writer.choose_name(f"{table.name}_pkey")
            self._constraints.add(name)
            items.append(f"CONSTRAINT {quote_name(name)} PRIMARY KEY ({', '.join(map(quote_name, table.key))})")
            self._writer.plan.expected.append(CatalogEntry("constraint", self._qualified, name))
        listed = ",\n  ".join(items)
        self._add_statement("tables", "table", "", f"CREATE TABLE {self._quoted} (\n  {listed}\n)")

    def _format_column(self, column: SourceColumn) -> str:
        definition = self._writer.sink.editor.format_column(column.target)
        expression = self._generated.get(column.name)
        return f"{definition} GENERATED ALWAYS AS ({expression}) STORED" if expression else definition

    async def translate_generated_columns(self) -> None:
        """Translate the generated columns. Each is tried alone, so that a refused one does not take its table along.

        PostgreSQL lets no generated column use another one, so the other's expression takes its place.
        """
        sink = self._writer.sink
        terms = dict(self._terms)
        translator = ExpressionTranslator(terms, {}, is_mysql=self._writer.is_mysql)
        outcome = "; the column keeps its values, but is no longer computed"
        for key, column in self._table.columns.items():
            if (generated := column.parsed.generated) is None:
                continue
            with self._translate_or_report("generated", column.name, generated.text, outcome):
                term = convert_term(translator.translate(generated.tokens), terms[key].kind)
                self._generated[column.name] = term.sql
                used = (other for other in self._table.columns.values() if quote_name(other.name) in term.sql)
                listed = ", ".join(map(self._format_column, (*(each for each in used if each is not column), column)))
                sql = f"CREATE TABLE {self._writer.quote('_collect_trial')} ({listed})"
                trial = StructurePlan(route="translated", statements=[DdlStatement("tables", "table", "", sql)])
                for error in (await rehearse_plan(sink, trial)).values():
                    del self._generated[column.name]
                    raise NotUnderstood(f"what PostgreSQL refuses ({explain_refusal(error)})")
                terms[key] = terms[key]._replace(sql=f"({term.sql})::{column.declaration}")

    def _add_column_rules(self, column: SourceColumn) -> None:
        """Plan a column's check for ENUM, SET or UNSIGNED, its identity or default, and its comment."""
        quoted = quote_name(column.name)
        declaration = column.described.declaration if self._writer.is_mysql else ""
        type_name = find_type_name(declaration)
        members = [token.value for token in column.parsed.arguments if token.kind == "text"]
        listed = ", ".join(map(quote_text, dict.fromkeys([*members, *column.stored_members])))

        condition = ""
        if type_name == "enum":
            condition = f"{quoted} IN ({listed})"
        elif type_name == "set":
            condition = f"string_to_array({quoted}, ',') <@ ARRAY[{listed}]"
        elif " unsigned" in declaration and not column.parsed.is_counter:
            condition = f"{quoted} >= 0"

        # These checks compare with texts or numbers, so they do not apply to a column that has become bytes or a
        # boolean.
        if condition and column.target.type.kind not in ("binary", "boolean"):
            self._add_constraint(self._name_constraint("", column.name, "check"), condition)
        if type_name.startswith(_SHAPES):
            message = f"its values of the type {type_name} arrive as bytes"
            remedy = "convert the column afterwards, with PostGIS or pgvector"
            self._add_finding(Finding("loss", "type", f"{self._table.name}.{column.name}", message, remedy))

        self._add_default(column, members if type_name == "enum" else [])
        self._add_comment(f"COLUMN {self._quoted}.{quoted}", column.name, column.parsed.comment)

    def _add_default(self, column: SourceColumn, enum_members: Sequence[str]) -> None:
        default = column.parsed.default
        if column.parsed.is_counter:
            self._add_identity(column)
        elif default and not column.has_zero_default:
            with self._translate_or_report("default", column.name, default.text):
                term = self._translator.translate_default(default.tokens, classify_type(column.target.type))
                self._set_default(column, term.sql)
        elif enum_members and not column.target.nullable and not column.parsed.generated:
            self._set_default(column, quote_text(enum_members[0]))  # as MySQL does, also in its strict mode

    def _set_default(self, column: SourceColumn, value: str) -> None:
        if value != "NULL":
            sql = f"ALTER TABLE {self._quoted} ALTER {quote_name(column.name)} SET DEFAULT {value}"
            self._add_statement("tables", "default", column.name, sql)

    def _add_identity(self, column: SourceColumn) -> None:
        writer = self._writer
        sequence = writer.quote(writer.choose_name(f"{self._table.name}_{column.name}_seq"))
        identity = f"GENERATED BY DEFAULT AS IDENTITY (SEQUENCE NAME {sequence})"
        sql = f"ALTER TABLE {self._quoted} ALTER {quote_name(column.name)} ADD {identity}"
        self._add_statement("tables", "sequence", column.name, sql)
        writer.sequences[f"{self._qualified}.{column.name}"] = SequencePair(
            source_table=self._table.name, sink_sequence=sequence, sink_table=self._qualified, sink_column=column.name
        )

    def _add_constraint(self, name: str, condition: str) -> None:
        sql = f"ALTER TABLE {self._quoted} ADD CONSTRAINT {quote_name(name)} CHECK ({condition})"
        self._add_statement("tables", "constraint", name, sql)

    def _add_check(self, check: ParsedCheck) -> None:
        name = self._name_constraint(check.name, *filter(None, [check.column]), "check")
        if not check.is_enforced:
            message = "the source does not enforce this check, so it is left out"
            self._add_finding(Finding("note", "constraint", f"{self._table.name}.{name}", message))
            return
        with self._translate_or_report("constraint", name, f"CHECK {check.expression.text}"):
            condition = self._translator.translate_condition(check.expression.tokens)
            if condition != "true":
                self._add_constraint(name, condition)

    def _add_index(self, index: ParsedIndex) -> None:
        """Plan an index, or report that it cannot be translated."""
        words = [part.tokens[0].value if len(part.tokens) == 1 else "expression" for part in index.parts]
        label = index.name or "_".join((*words, "key"))
        with self._translate_or_report("index", label, index.text):
            if index.kind == "special":
                raise NotUnderstood(f"a {index.text.split()[0].lower()} index")

            is_unique = index.kind != "plain"
            where = f" WHERE {self._translator.translate_condition(index.where)}" if index.where else ""
            terms = [self._translate_part(part, is_unique=is_unique) for part in index.parts]

            is_long = sum(column.max_bytes for column in self._table.list_whole_columns(index)) > MAX_INDEX_BYTES
            if is_long and index.kind == "primary":
                message = "some values of its primary key are too long for an index of PostgreSQL"
                self._add_finding(Finding("obstacle", "too-long", self._table.name, message, LEAVE_OUT))

            # A hash index takes values of any length, but has only one column and cannot be unique.
            is_cut = bool(index.parts[0].prefix) and terms[0].sql.startswith("substr(")
            if not is_unique and len(terms) == 1 and (is_long or is_cut):
                whole = self._translator.translate(index.parts[0].tokens).sql
                self._create_index(index, label, f"USING hash ({whole}){where}")
                return

            self._create_btree_indexes(index, label, terms, where, is_long=is_long)
            if is_unique:
                folded = (word for word, term in zip(words, terms, strict=True) if term.fold)
                self._writer.folded += [f"{self._table.name}.{column}" for column in folded]

    def _create_btree_indexes(
        self, index: ParsedIndex, label: str, terms: Sequence[Term], where: str, *, is_long: bool
    ) -> None:
        """Plan the ordinary form of an index. `is_long`: it holds the digests of its texts and bytes.

        A unique key that ignored case gets two indexes, because lookups and foreign keys need the exact one.
        """
        forms = ["md5({})" if is_long and term.kind in ("text", "binary") else "{}" for term in terms]
        exact = _format_parts(index.parts, [form.format(term.sql) for form, term in zip(forms, terms, strict=True)])
        has_prefix = any(part.prefix for part in index.parts)
        is_in_table = index.kind == "primary" and self._table.key and not has_prefix  # see `_create_table`
        if not is_in_table:
            self._create_index(index, label, exact + where)

        if index.kind != "plain" and any(term.fold for term in terms):
            values = [(term.fold or "{}").format(term.sql) for term in terms]
            folded = _format_parts(index.parts, list(map(str.format, forms, values)))
            self._create_index(ParsedIndex("", "unique", (), ""), f"{label}_folded", folded + where)

    def _translate_part(self, part: IndexPart, *, is_unique: bool) -> Term:
        """Translate a part of an index. A prefix stays only in a unique index, or if the value may be too long."""
        column = self._table.columns.get(part.tokens[0].value.lower()) if len(part.tokens) == 1 else None
        if column is None and part.tokens[0].kind == "name" and len(part.tokens) == 1:
            raise NotUnderstood(f"the column {part.tokens[0].value}")

        term = self._translator.translate(part.tokens)
        if not self._writer.is_mysql and term.kind == "text":
            collation = part.collation or (column.parsed.collation if column else "")

            # An unknown collation matters only if it decides which values are duplicates.
            if is_unique and collation not in _SQLITE_FOLDS:
                raise NotUnderstood(f"the collation {collation}")
            term = term._replace(fold=_SQLITE_FOLDS.get(collation, ""))

        is_short = column is not None and 0 < (column.target.type.length or 0) <= MAX_INDEX_BYTES // 4
        if part.prefix and (is_unique or not is_short):
            return term._replace(sql=f"substr({term.sql}, 1, {part.prefix})")
        return term

    def _create_index(self, index: ParsedIndex, label: str, body: str) -> None:
        writer = self._writer
        name = writer.choose_name(writer.shorten_name(index.name), f"{self._table.name}_{label}")
        if index.name not in ("", name):
            writer.renamed.append(name)
        unique = "" if index.kind == "plain" else "UNIQUE "
        sql = f"CREATE {unique}INDEX {quote_name(name)} ON {self._quoted} {body}"
        self._add_statement("indexes", "index", name, sql)
        self._add_comment(f"INDEX {writer.quote(name)}", name, index.comment, "finish")

    def _add_update_trigger(self) -> None:
        """Plan a trigger that does the work of ON UPDATE.

        It sets a column if another one changes, and the statement has left this one as it was.
        """
        columns = [column for column in self._table.columns.values() if column.name not in self._generated]
        steps = []
        for column in columns:
            if update := column.parsed.on_update:
                with self._translate_or_report("on-update", column.name, update.text):
                    value = self._translator.translate_default(update.tokens, classify_type(column.target.type)).sql
                    name = quote_name(column.name)
                    steps.append(
                        f"    IF NEW.{name} IS NOT DISTINCT FROM OLD.{name} THEN NEW.{name} := {value}; END IF;\n"
                    )
        if not steps:
            return

        new, old = (", ".join(f"{row}.{quote_name(column.name)}" for column in columns) for row in ("NEW", "OLD"))
        code = (
            f"\nBEGIN\n  IF ROW({new}) IS DISTINCT FROM ROW({old}) THEN\n{''.join(steps)}  END IF;\n  RETURN NEW;\nEND"
        )
        name = self._writer.choose_name(f"{self._table.name}_on_update")
        function = f"{self._writer.quote(name)}()"
        sql = f"CREATE FUNCTION {function} RETURNS trigger LANGUAGE plpgsql AS {quote_text(code)}"
        self._add_statement("tables", "function", name, sql)

        event = f"BEFORE UPDATE ON {self._quoted} FOR EACH ROW"
        sql = f"CREATE TRIGGER {quote_name(name)} {event} EXECUTE FUNCTION {function}"
        self._add_statement("cutover", "trigger", name, sql)

    async def add_foreign_keys(self, tables: SourceTables, inventory: Inventory) -> None:
        """Plan the foreign keys. One that rows of the source break is added without validation."""
        for key in self._table.parsed.foreign_keys:
            name = self._name_constraint(key.name, *key.columns, "fkey")
            subject = f"{self._table.name}.{name}"
            if (reference := tables.resolve_reference(self._table, key)) is None:
                message = f"it refers to {'.'.join(filter(None, (key.database, key.parent)))}, which is not migrated"
                remedy = "add it yourself when the sink has that table"
                self._add_finding(Finding("loss", "foreign-key", subject, message, remedy, key.text))
                continue

            orphans = await find_orphans(self._writer.source, inventory, subject, reference)
            self._writer.plan.findings += orphans

            columns, referenced = (
                ", ".join(map(quote_name, names)) for names in (reference.columns, reference.referenced)
            )
            clauses = [f"FOREIGN KEY ({columns}) REFERENCES {self._writer.quote(reference.parent)} ({referenced})"]
            clauses += [*key.actions, *filter(None, [key.timing]), "NOT VALID"]
            sql = f"ALTER TABLE {self._quoted} ADD CONSTRAINT {quote_name(name)} {' '.join(clauses)}"
            self._add_statement("cutover", "foreign-key", name, sql, is_in_force=not orphans)
            if not orphans:
                sql = f"ALTER TABLE {self._quoted} VALIDATE CONSTRAINT {quote_name(name)}"
                self._add_statement("validation", "foreign-key", name, sql)


def _format_parts(parts: Sequence[IndexPart], expressions: Sequence[str]) -> str:
    listed = []
    for part, sql in zip(parts, expressions, strict=True):
        is_column = re.fullmatch(r'"([^"]|"")*"', sql)
        text = sql if is_column else f"({sql})"
        listed.append(f"{text} DESC" if part.is_descending else text)
    return f"({', '.join(listed)})"


_RELATION_NAMES = f"""
SELECT relname::text FROM pg_class JOIN pg_namespace AS n ON n.oid = relnamespace
WHERE nspname = {PLACEHOLDER}::text"""  # noqa: S608 -- a constant
