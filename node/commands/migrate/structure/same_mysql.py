"""The route from MySQL or MariaDB to an empty one. SHOW CREATE writes the statements, and we put them in phases."""

import graphlib
import itertools
import re
from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from collect_node.plugin import Permanent
from node.commands.migrate.structure.catalog import read_catalog
from node.commands.migrate.structure.inventory import Inventory
from node.commands.migrate.structure.mysql_rights import find_changed_definers
from node.commands.migrate.structure.parsing import ParsedTable, parse_table
from node.commands.migrate.structure.plan import (
    LEAVE_OUT,
    CatalogEntry,
    DdlStatement,
    Finding,
    Phase,
    SequencePair,
    StructurePlan,
)
from node.commands.migrate.structure.programs import Program, find_hidden_objects, read_programs
from node.commands.migrate.structure.row_checks import check_values
from node.commands.migrate.structure.sequences import read_table_counters
from plugins.mysql.definitions import read_grants, read_privileges
from plugins.mysql.dialect import SNAPSHOT_ENGINES, Mysql
from plugins.sql.tokens import replace_code, split_tokens, walk_tokens

_SETTINGS = "sql_mode = 'NO_ENGINE_SUBSTITUTION', foreign_key_checks = 0, lock_wait_timeout = 86400"
"""Without the checks a foreign key is added at once, and the rows arrive as the source has them."""
_PHASES: dict[str, Phase] = {"trigger": "cutover", "event": "finish"}
_PRIVILEGES = {
    "table": ("CREATE", "ALTER", "DROP", "INDEX", "SELECT", "INSERT", "UPDATE", "DELETE"),
    "view": ("CREATE VIEW",),
    "trigger": ("TRIGGER",),
    "function": ("CREATE ROUTINE",),
    "procedure": ("CREATE ROUTINE",),
    "event": ("EVENT",),
}
_COLLATION = r"(?<=COLLATE[ =])\w+"
_SESSION_COLLATION = re.compile(r"(?<=collation_connection = ')\w+")
_ENGINE = re.compile(r"^ ENGINE=(\w+)")
_OTHER_ENGINES_OPTIONS = r" (ROW_FORMAT=(FIXED|PAGE)|PAGE_CHECKSUM=\d|TRANSACTIONAL=\d)"


async def plan_same_mysql(source: Mysql, sink: Mysql, inventory: Inventory) -> StructurePlan:
    """Plan the structure of one database."""
    planner = _Planner(source, sink, inventory)
    await planner.read_servers()
    for name in await source.catalog.list_sequences():
        planner.add_sequence(name, (await source.catalog.show_create("SEQUENCE", name))["Create Table"])
    for name in inventory.tables:
        await planner.add_table(name)
        columns = inventory.tables[name].columns.values()
        planner.plan.findings += await check_values(source, name, [(each, each.field) for each in columns])
    await planner.add_programs(await read_programs(source, inventory))

    plan = planner.plan
    counted = await read_table_counters(source)
    plan.sequences += [SequencePair(source_table=name, sink_table=name) for name in counted if name in inventory.tables]
    plan.expected = await planner.list_expected_entries()

    plan.findings += await find_hidden_objects(source, inventory)
    plan.findings += await find_changed_definers(source, sink, plan)
    plan.findings += await _check_privileges(sink, {statement.kind for statement in plan.statements})
    message = "grants are not copied, and the sink's user becomes the definer of views, routines and triggers"
    plan.findings.append(Finding("note", "grants", "", message, "grant other users what they need"))
    return plan


class _Planner:
    def __init__(self, source: Mysql, sink: Mysql, inventory: Inventory) -> None:
        self._source = source
        self._sink = sink
        self._inventory = inventory
        self._settings = _SETTINGS
        self._collations = set[str]()
        self._database = ""
        self._is_renamed = False
        self._is_same_version = False
        self._other_databases = set[str]()
        self.check_names = dict[tuple[str, str], str]()
        """A table and the name of a check in the source -> its name in the sink, if that differs."""
        self.plan = StructurePlan(
            route="same engine", tables=[inventory.pair_table(name, name) for name in inventory.tables]
        )

    async def read_servers(self) -> None:
        question = "SELECT DATABASE(), @@version, @@collation_database, @@explicit_defaults_for_timestamp"
        [[self._database, version, collation, _]] = await self._source.fetch_rows(question)
        [[sink_database, sink_version, sink_collation, is_explicit]] = await self._sink.fetch_rows(question)
        self._is_renamed = sink_database != self._database
        self._is_same_version = sink_version == version
        self._other_databases = {name for (name,) in await self._source.fetch_rows("SHOW DATABASES")} - {self._database}
        self._collations = {row[0] for row in await self._sink.fetch_rows("SHOW COLLATION")}
        if not int(is_explicit):  # the server would add defaults of its own
            self._settings += ", explicit_defaults_for_timestamp = 1"
        if collation != sink_collation:
            self._add_note(
                "collation",
                "",
                f"tables that are created later get the collation {sink_collation}, not {collation}",
                "change it with ALTER DATABASE",
            )

    async def list_expected_entries(self) -> list[CatalogEntry]:
        """List the source's objects under their names in the sink, without those that are left out or lost."""
        lost = {(finding.kind, finding.subject) for finding in self.plan.findings if finding.severity != "note"}
        expected = []
        for entry in await read_catalog(self._source):
            if entry.table in self._inventory.left_out or lost & {
                (entry.kind, entry.subject),
                (entry.kind, entry.name),
            }:
                continue
            if entry.kind == "constraint":
                expected.append(replace(entry, name=self.check_names.get((entry.table, entry.name), entry.name)))
            else:
                expected.append(entry)
        return expected

    def _add_note(self, kind: str, subject: str, message: str, remedy: str = "") -> None:
        if (note := Finding("note", kind, subject, message, remedy)) not in self.plan.findings:
            self.plan.findings.append(note)

    def _add_statement(self, phase: Phase, kind: str, subject: str, sql: str) -> None:
        self.plan.statements.append(DdlStatement(phase, kind, subject, sql, self._settings))

    def _choose_collation(self, name: str) -> str:
        """Return a collation that the sink has. MySQL and MariaDB each lack the newest ones of the other."""
        charset, _, rest = name.partition("_")
        spellings = {name, name.replace("utf8_", "utf8mb3_"), name.replace("utf8mb3_", "utf8_"), rest}
        if spellings & self._collations or not re.search("0900|uca1400|nopad", name):
            return name
        endings = ("0900_ai_ci", "unicode_520_ci", "general_ci") if name.endswith("_ci") else ("0900_bin", "nopad_bin")
        other = next(
            (f"{charset}_{end}" for end in endings if f"{charset}_{end}" in self._collations), f"{charset}_bin"
        )
        self._add_note("collation", name, f"the sink lacks this collation, and uses {other} in its place")
        return other

    def add_sequence(self, name: str, sql: str) -> None:
        if not self._sink.is_mariadb:
            self.plan.findings.append(Finding("loss", "table", name, "MySQL has no sequences", definition=sql))
            return
        quoted = self._sink.quote_name(name)
        self._add_statement("tables", "sequence", name, sql)
        self.plan.sequences.append(SequencePair(source_sequence=quoted, sink_sequence=quoted))

    async def add_table(self, name: str) -> None:
        """Plan a table. Its foreign keys and most indexes get statements of their own, which follow the load."""
        quoted = self._sink.quote_name(name)
        own_sequence = re.escape(f"nextval({self._sink.quote_name(self._database)}.")
        sql = replace_code(own_sequence, "nextval(", self._inventory.definitions[name])
        table = parse_table(replace_code(_COLLATION, self._choose_collation, sql), is_mysql=True)
        if self._sink.is_mysql_5:
            self._report_newer_features(name, table)
        elif self._source.is_mariadb and not self._sink.is_mariadb:
            self._rename_checks(name, table)

        late = self._add_indexes(name, table)
        for key in table.foreign_keys:
            late.append(key.text)
            subject = f"{name}.{key.name}"
            statement = f"ALTER TABLE {quoted} ADD {key.text}"
            if key.database or key.parent in self._inventory.left_out:
                message = f"it refers to {'.'.join(filter(None, (key.database, key.parent)))}, which is not migrated"
                remedy = "add it yourself when the sink has that table"
                self.plan.findings.append(Finding("loss", "foreign-key", subject, message, remedy, statement))
            else:
                self._add_statement("cutover", "foreign-key", subject, statement)

        body = ",\n  ".join(_remove_inherited_collation(item, table) for item in table.items if item not in late)
        self._add_statement("tables", "table", name, f"{table.head}(\n  {body}\n){self._choose_options(name, table)}")
        if not self._is_same_version:
            await self._try_columns(name, body)

    def _report_newer_features(self, name: str, table: ParsedTable) -> None:
        """Report the checks, which MySQL 5.7 ignores silently, and leave out the indexes that it would refuse."""
        remedy = "migrate to MySQL 8 to keep it"
        for check in table.checks:
            subject = f"{name}.{check.name or check.column}"
            message = "MySQL 5.7 has no CHECK constraints"
            self.plan.findings.append(Finding("loss", "constraint", subject, message, remedy, check.expression.text))

        for index in list(table.indexes):
            if any(part.tokens[0].kind == "group" for part in index.parts):
                table.indexes.remove(index)
                table.items.remove(index.text)
                message = "MySQL 5.7 cannot index an expression"
                self.plan.findings.append(Finding("loss", "index", f"{name}.{index.name}", message, remedy, index.text))

    def _rename_checks(self, name: str, table: ParsedTable) -> None:
        """Give the checks of MariaDB names that are unique in the database, as MySQL needs them.

        In MariaDB the name of a check is unique in its table, and may be that of its column.
        """
        for number, check in enumerate(table.checks, 1):
            new = f"{name[:56]}_chk_{number}"
            self.check_names[name, check.name or check.column] = new
            old = f"CONSTRAINT {self._sink.quote_name(check.name)} " if check.name else ""
            clause = f"CHECK {check.expression.text}"
            named = f"CONSTRAINT {self._sink.quote_name(new)} {clause}"
            start = old or self._sink.quote_name(check.column)
            table.items = [
                replace_code(re.escape(old + clause), named, item) if item.startswith(start) else item
                for item in table.items
            ]

    def _add_indexes(self, name: str, table: ParsedTable) -> list[str]:
        """Build the indexes after the load that neither identify rows nor serve AUTO_INCREMENT. Returns their texts."""
        counters = {column.name for column in table.columns if column.is_counter}
        late = [index for index in table.indexes if index.kind in ("plain", "special")]

        # An AUTO_INCREMENT column must begin an index, so such a table gets its plain indexes from the start.
        if counters & {index.parts[0].tokens[0].value for index in late}:
            late = [index for index in late if index.kind == "special"]

        # One statement builds all plain indexes. InnoDB adds only one FULLTEXT index at a time.
        together = [index for index in late if index.kind == "plain"]
        for group in filter(None, (together, *([index] for index in late if index.kind == "special"))):
            additions = ", ".join(f"ADD {index.text}" for index in group)
            sql = f"ALTER TABLE {self._sink.quote_name(name)} {additions}"
            self._add_statement("indexes", "index", f"{name}.{group[0].name}", sql)
        return [index.text for index in late]

    def _choose_options(self, name: str, table: ParsedTable) -> str:
        engine = _ENGINE.match(table.options)
        if engine is None or engine[1].lower() in SNAPSHOT_ENGINES:
            return table.options
        self._add_note("engine", name, f"its engine becomes InnoDB instead of {engine[1]}, which has no transactions")
        options = replace_code(rf"\bENGINE ?= ?{engine[1]}\b", "ENGINE=InnoDB", table.options)
        return replace_code(_OTHER_ENGINES_OPTIONS, "", options)

    async def _try_columns(self, name: str, body: str) -> None:
        """Try the columns of a table in the sink. MySQL cannot roll DDL back, so this uses a temporary table."""
        sink = self._sink
        if re.search(r"nextval\(|PERIOD FOR|USING HASH", body):  # temporary tables cannot have these
            return
        await sink.execute("SET @collect_mode = @@sql_mode, sql_mode = ''")
        try:
            await sink.execute_definition(f"CREATE TEMPORARY TABLE _collect_trial ({body}) CHARACTER SET latin1")
            await sink.execute("DROP TEMPORARY TABLE _collect_trial")
        except Permanent as error:
            if error.code == "query" and "Invalid default" not in str(error):  # that depends on the character set
                message = f"the sink refuses this table: {str(error).removeprefix(f'{sink.label}: ')}"
                remedy = f"create the application's tables in the sink yourself, or {LEAVE_OUT}"
                self.plan.findings.append(Finding("obstacle", "table", name, message, remedy))
        await sink.execute("SET sql_mode = @collect_mode")

    async def add_programs(self, programs: Sequence[Program]) -> None:
        """Plan the programs. The server checks only views for what they use, so these come last and in their order."""
        views = {program.name: program for program in programs if program.kind == "view"}
        used = {program: _list_names(program.sql) for program in programs}
        order = graphlib.TopologicalSorter(
            {name: _list_sources(view.sql) & views.keys() for name, view in views.items()}
        )

        known = {*self._inventory.tables, *(program.name for program in programs)}
        missing = set(self._inventory.left_out)
        for program in (*(other for other in programs if other.kind != "view"), *map(views.get, order.static_order())):
            assert program is not None
            problem = self._explain_omission(program, used[program], known, missing) or await self._try_view(program)
            if problem:
                if program.kind in ("view", "function"):
                    # The programs that read this view or call this function are left out too.
                    missing.add(program.name)
                self.plan.findings.append(Finding("loss", program.kind, program.name, *problem, program.sql))
                continue

            own_settings = _SESSION_COLLATION.sub(lambda match: self._choose_collation(match[0]), program.settings)
            settings = f"{self._settings}, {own_settings}"
            # MySQL 8 has dropped this mode, which is a default of the others.
            if not (self._sink.is_mariadb or self._sink.is_mysql_5):
                settings = re.sub(r"NO_AUTO_CREATE_USER,|,?NO_AUTO_CREATE_USER", "", settings)
            phase = _PHASES.get(program.kind, "tables")
            self.plan.statements.append(DdlStatement(phase, program.kind, program.name, program.sql, settings))

    async def _try_view(self, program: Program) -> tuple[str, str] | None:
        """Return the problem and the remedy for a view whose tables or columns are gone. It cannot be created again."""
        try:
            if program.kind == "view":
                await self._source.catalog.describe_columns(self._source.quote_name(program.name))
        except Permanent as error:
            if "references invalid" in str(error):
                return "it does not work in the source", "repair or drop it there"
        return None

    def _explain_omission(
        self, program: Program, words: Sequence[str], known: Collection[str], missing: set[str]
    ) -> tuple[str, str] | None:
        """Return why a program is not created, and the remedy."""
        if not program.sql:
            return "the user may not read its definition", "connect as its definer, or as a user who may read it"
        if "/*M!" in program.sql and self._sink.is_mariadb and not self._source.is_mariadb:
            return "MariaDB would run its comment /*M! ... */ as code", "remove the comment in the source"

        calls = {word for word, after in itertools.pairwise(words) if after == "("}
        is_view = program.kind == "view"
        sources = _list_sources(program.sql) if is_view else set()
        needed = sources | calls if is_view else set(words)
        if lacking := missing & needed:
            return f"it uses {min(lacking)}, which is not migrated", "create it yourself when the sink has that"
        if others := sources & (self._other_databases - set(known)):
            return f"it reads the database {min(others)}", "create it yourself when the sink's server has that"

        triples = zip(words, words[1:], words[2:], strict=False)
        qualified = {name for first, dot, name in triples if (first, dot) == (self._database, ".")}
        if self._is_renamed and not qualified.isdisjoint(known):
            return f"it names the database {self._database}", "create it yourself with the name of the new database"
        return None


def _remove_inherited_collation(item: str, table: ParsedTable) -> str:
    """Remove the table's collation from a column. MySQL shows it there, but would take it for the column's own."""
    tokens = split_tokens(item, is_mysql=True)[:5]
    for before, word, name in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if word.keyword == "COLLATE" and f" COLLATE={name.value} " in f"{table.options} ":
            return item[: before.end] + item[name.end :]
        if word.keyword == "CHARACTER":
            break
    return item


def _list_names(sql: str) -> list[str]:
    """List the names, words and symbols of a statement."""
    return [token.value for token in walk_tokens(split_tokens(sql, is_mysql=True)) if token.kind != "text"]


def _list_sources(view: str) -> set[str]:
    """List the tables and views that a view reads. The server writes each after FROM or JOIN."""
    words = [word for word in _list_names(view) if word != "("]
    return {name for word, name in itertools.pairwise(words) if word.lower() in ("from", "join", "straight_join")}


async def _check_privileges(sink: Mysql, kinds: set[str]) -> list[Finding]:
    held = (await read_privileges(sink, None, is_mariadb=sink.is_mariadb)).get("*", set())
    findings = []
    lacking = sorted(set(_list_needed_privileges(sink, kinds)) - held)
    if lacking and "ALL PRIVILEGES" not in held:
        remedy = f"grant {', '.join(lacking)} on the database to the sink's user"
        findings.append(Finding("obstacle", "privileges", "", "the sink's user may not create everything", remedy))

    [[is_restricted]] = await sink.fetch_rows("SELECT @@log_bin AND NOT @@log_bin_trust_function_creators")
    grants = await read_grants(sink)
    is_super = any(re.search(r"\b(SUPER|ALL PRIVILEGES)\b.* ON \*\.\* ", grant) for grant in grants)
    if is_restricted and not is_super and kinds & {"trigger", "function"}:
        message = "the sink has a binary log, and so lets only a superuser create triggers and functions"
        remedy = "set log_bin_trust_function_creators = 1 on the sink's server"
        findings.append(Finding("obstacle", "privileges", "triggers", message, remedy))
    return findings


def _list_needed_privileges(sink: Mysql, kinds: set[str]) -> Iterator[str]:
    for kind in kinds:
        yield from _PRIVILEGES.get(kind, ())
    if "foreign-key" in kinds and not sink.is_mariadb:
        yield "REFERENCES"
