"""The two databases of a migration: connections to them, and the arguments of the copies between them."""

import contextlib
import glob
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from collect_node._plugin.outcomes import UNREADABLE_TABLES
from collect_node._plugin.time_zones import UTC
from collect_node.plugin import CollectContext, CollectError, PluginContext, Retryable
from node.commands.copy.arguments import CopyArguments, build_task, resolve_address
from node.commands.copy.files import detect_database_format
from node.commands.copy.job import CopyJob, prepare_jobs
from node.commands.copy.workers import start_workers
from node.commands.local_job import open_job
from node.commands.logins.passwords import MAX_PROMPTS, describe_password_sources, prompt_password
from node.commands.migrate.databases.record import MigrationRecord, is_postgresql
from node.commands.migrate.databases.suspension import locate_sink_table
from node.commands.migrate.structure.conversions import ConversionTransform
from node.commands.migrate.structure.inventory import choose_schema
from node.commands.migrate.structure.planning import explain_unsupported_pair
from node.commands.terminal.failures import CommandError, UsageError, format_json
from node.core.protocol.jobs import NO_STEP
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.trial_job import build_trial_job
from node.execution.workers.spawning import stop_spare_workers
from node.spec import addresses
from plugins.catalog.capabilities import CONVERSION_TRANSFORM
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from plugins.changes.log import LogSource
from plugins.shared.network.policy import CALLER_POLICY
from plugins.shared.tables.names import INTERNAL_PREFIX
from plugins.sql.connection import SqlOptions, connect_database
from plugins.sql.database import Database

STATEMENT_SECONDS = 86_400
"""The longest timeout that a connection can have. Building one index of a large table may take hours."""
_LOAD_NAME = "migration"
_SYSTEMS = {"postgresql": "postgresql", "postgres": "postgresql", "mysql": "mysql", "mariadb": "mysql"}


@dataclass(frozen=True, kw_only=True)
class MigrationArguments:
    """See `migrate_database`."""

    source: str
    sink: str
    follow: bool = False
    cut_over: bool = False
    exclude: tuple[str, ...] = ()
    accept: tuple[str, ...] = ()
    advance_sequence: tuple[str, ...] = ()
    data_timezone: str = ""
    dry_run: bool = False
    script: Path | None = None
    give_up: bool = False
    publication: str = ""
    yes: bool = False


def _name_system(url: str) -> str:
    """Return "postgresql", "mysql" or "sqlite"; anything else for other addresses."""
    if (scheme := addresses.get_scheme(url)) in _SYSTEMS:
        return _SYSTEMS[scheme]
    with contextlib.suppress(addresses.InvalidAddress, ValueError):
        table = addresses.build_source(url, detect_database_format(url))
        if get_traits(table).has_dialect and "path" in table:
            return SqlOptions(path=table["path"], engine=table.get("engine", "")).dialect.schemes[0]
    return ""


async def _identify_database(db: Database) -> tuple[object, ...]:
    return await db.catalog.identify_table(db.default_schema or None, "")


class Endpoints:
    """The source and the sink of a migration. Call `connect` first, and `aclose` at the end.

    It can then connect again, and remembers the passwords that the user has typed. The constructor raises UsageError
    for a pair of systems that cannot be migrated.

    `source`, `sink`: one connection to each. `source_tables`: the tables that a copy would read.
    """

    source: Database
    sink: Database
    source_tables: list[str]

    def __init__(self, arguments: MigrationArguments, scratch: Path) -> None:
        self._addresses = {"source": arguments.source, "sink": arguments.sink}
        self._scratch = scratch
        self.registry = Registry.from_entry_points()
        self.registry.add("transform", CONVERSION_TRANSFORM, ConversionTransform)  # the private nodes offer it
        self._connections = {role: resolve_address(role, address) for role, address in self._addresses.items()}
        self._settings: dict[str, Any] = {f"{role}.timeout": STATEMENT_SECONDS for role in self._addresses}
        self._contexts: dict[str, PluginContext] = {}
        self._stack = contextlib.AsyncExitStack()

        systems = tuple(_name_system(spec.url) for spec in self._connections.values())
        if problem := explain_unsupported_pair(*systems):
            raise UsageError(problem)
        if arguments.follow and systems[0] == "sqlite":
            raise UsageError("SQLite has no log to follow; stop the application, and leave out --follow")

    def start_load_workers(self) -> contextlib.AbstractContextManager[None]:
        """Start the workers of the load ahead of it. Call this before the event loop runs, so that they can be forks.

        They inherit the passwords from the environment, where a job puts them under its name.
        """
        return start_workers(self.build_job(self._format_arguments({"name": _LOAD_NAME})), self.registry)

    async def aclose(self) -> None:
        await self._stack.aclose()

    async def connect(self) -> None:
        """Ask for a password if a server refuses the login. Raises CommandError and Retryable."""
        self.source = await self._sign_in("source")
        self.sink = await self._sign_in("sink")
        if await _identify_database(self.source) == await _identify_database(self.sink):
            raise UsageError("the source and the sink are the same database; name another one as the sink")
        self.source_tables = list(await self.source.catalog.list_tables(choose_schema(self.source)))

    async def _sign_in(self, role: str) -> Database:
        for prompts in range(MAX_PROMPTS + 1):
            plugins = await self._open_plugins(self._format_arguments({}))
            plugin = await plugins.create_source() if role == "source" else await plugins.create_sink(0)
            self._contexts[role] = plugin.context
            await plugin.shutdown()

            try:
                return await self.keep_connection(role)
            except Retryable as error:
                raise Retryable(f"{role}: {error}", code=error.code) from None
            except CollectError as error:
                spec = self._connections[role]
                if error.code != "credentials":
                    raise CommandError(f"{role}: {error}") from None
                if prompts == MAX_PROMPTS or (completed := prompt_password(spec)) is None:
                    raise CommandError(f"{role}: {error}; {describe_password_sources(spec.url)}") from None
                self._connections[role] = completed
                self._settings[f"{role}.password"] = completed.password
                stop_spare_workers()  # they lack this password
        raise AssertionError

    async def is_disconnected(self) -> bool:
        """Check whether the connection to the source or to the sink is lost."""
        try:
            for db in (self.source, self.sink):
                await db.fetch_rows("SELECT 1")
        except Retryable:
            return True
        return False

    async def open_connection(self, role: str = "sink") -> Database:
        """Open a further connection, which the caller closes."""
        target = "migration" if role == "sink" else ""
        return await connect_database(self._contexts[role], target=target, pooled=False)

    async def keep_connection(self, role: str) -> Database:
        """Open a further connection, which `aclose` closes."""
        db = await self.open_connection(role)
        self._stack.push_async_callback(db.close)
        return db

    # ---- the arguments of copies

    def choose_sink_schema(self, record: MigrationRecord) -> str | None:
        """Return the option `schema` of the sink."""
        if is_postgresql(self.source):
            return choose_schema(self.source)
        return next((locate_sink_table(self.sink, table)[0] for table in record.plan.tables), None)

    def format_copy(
        self, record: MigrationRecord, tables: Collection[str], upserted: Collection[str] = ()
    ) -> CopyArguments:
        """Return the arguments that copy these tables of the source. All but `upserted` are replaced."""
        others = [glob.escape(name) for name in self.source_tables if name not in tables]
        settings = {"name": _LOAD_NAME, "source.exclude": [f"{INTERNAL_PREFIX}*", *others]}
        settings["expect.dismiss"] = UNREADABLE_TABLES.kind  # the plan has made the user leave them out
        return self._format_arguments(self._list_table_settings(record, tables, upserted) | settings)

    def format_comparison(self, record: MigrationRecord) -> CopyArguments:
        """Leave out the conversions. The comparison applies them itself, to learn what they lose."""
        tables = [replace(table, conversions=()) for table in record.plan.tables]
        unconverted = replace(record, plan=replace(record.plan, tables=tables))
        return self.format_copy(unconverted, {table.source for table in tables})

    def format_follow(self, record: MigrationRecord, *, watches: bool = False) -> CopyArguments:
        """Return the arguments that follow the log. `watches`: for a second reader, which leaves nothing behind."""
        tables = record.followed_tables
        settings = {"name": "migration-changes", "source.tables": list(map(glob.escape, tables))}
        if is_postgresql(self.source):
            settings["source.slot"] = f"{record.slot}_watch" if watches else record.slot
            publication = record.publication
            if watches and not publication:  # the watch uses the publication that the copy has created
                publication = record.slot
            if publication:
                settings["source.publication"] = publication
        settings = self._list_table_settings(record, tables) | settings
        return self._format_arguments(settings, follow=True, keep_slot=not watches)

    def _list_table_settings(
        self, record: MigrationRecord, tables: Collection[str], upserted: Collection[str] = ()
    ) -> dict[str, Any]:
        """Return the settings for the time zone, the sink's schema, and the mode and the transforms of each table."""
        settings: dict[str, Any] = {}
        if record.time_zone:  # the conversions apply any other zone; see `node.commands.migrate.time_zones`
            settings["data_timezone"] = UTC
        if schema := self.choose_sink_schema(record):
            settings["sink.schema"] = schema

        rules: dict[str, dict[str, Any]] = {glob.escape(name): {"mode": "upsert"} for name in upserted}
        for table in record.plan.tables:
            steps = [{"plugin": "fields", "drop": list(table.skipped_columns)}] if table.skipped_columns else []
            if table.conversions:
                steps.append({"plugin": CONVERSION_TRANSFORM, "columns": msgspec.to_builtins(list(table.conversions))})
            if steps and table.source in tables:
                rules.setdefault(glob.escape(table.source), {})["transform"] = steps
        if rules:
            settings["streams"] = rules
        return settings

    def _format_arguments(
        self, settings: Mapping[str, Any], *, follow: bool = False, keep_slot: bool = False
    ) -> CopyArguments:
        texts = tuple(f"{key}={format_json(value)}" for key, value in {**self._settings, **settings}.items())
        return CopyArguments(
            source=self._addresses["source"],
            sink=self._addresses["sink"],
            settings=texts,
            follow=follow,
            keep_slot=keep_slot,
        )

    # ---- plugins in this process

    def build_job(self, arguments: CopyArguments) -> CopyJob:
        (job,) = prepare_jobs(build_task(arguments, self._connections, self.registry), self.registry, self._scratch)
        return job

    async def _open_plugins(self, arguments: CopyArguments) -> JobPlugins:
        job = self.build_job(arguments)
        opening = open_job(build_trial_job(job.task.data), job.config, {}, NO_STEP, policy=CALLER_POLICY)
        return await self._stack.enter_async_context(opening)

    async def create_log_source(self, arguments: CopyArguments) -> tuple[LogSource[Any], CollectContext]:
        """Return the source for a result of `format_follow`, with its context. The caller shuts it down."""
        plugins = await self._open_plugins(arguments)
        source = cast("LogSource[Any]", await plugins.create_source())
        return source, plugins.build_collect_context(type(source), None)
