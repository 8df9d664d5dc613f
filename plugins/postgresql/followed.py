"""Keeps the descriptions of the followed tables, and compares them at each look at the catalogue.

What the log shows between two looks is noted in the `origin` of the position, so that it outlasts a restart. Its
entries are listed in `plugins.postgresql.changes`.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from collect_node._plugin.changes import Alteration, ChangeContext, ChangePosition, Renames, TableOrigin, TableState
from collect_node.plugin import PluginContext, Schema
from plugins.changes.log import Alter, CatalogChange, Reload, TableInfo
from plugins.changes.packing import pack_definition, unpack_definition
from plugins.postgresql import catalog as postgresql_catalog
from plugins.postgresql.catalog import CatalogTable
from plugins.postgresql.forms import NumberedForm, compare_forms, lies_between
from plugins.postgresql.pgoutput import LogRelation
from plugins.postgresql.values import choose_output_decoder
from plugins.shared.tables.names import ALL_SCHEMAS, split_name
from plugins.sql.database import Column, Database
from plugins.sql.reading.change_source import SqlChangeSource

_REDEFINED = "its name, its columns or its key have changed"


class KnownTables:
    """The followed tables. `read_tables`: reads those with the given names from the catalogue."""

    def __init__(
        self,
        source: SqlChangeSource[Any],
        read_tables: Callable[[Database, Sequence[str]], Awaitable[list[CatalogTable]]],
    ) -> None:
        self._source = source
        self._read_tables = read_tables
        self.changes = ChangeContext()
        self._states: Mapping[str, TableState] = {}
        self._origin: dict[str, Any] = {}

        self.by_id: dict[int, CatalogTable] = {}
        """The selected tables, as the catalogue had them last."""
        self.dropped: dict[tuple[int, str], list[str]] = {}
        """The id and the name of a table that was dropped or renamed -> its key. The log may still have changes."""
        self.reloads: dict[str, Reload] = {}
        """The loads that the next look at the catalogue will request."""
        self._extended: set[int] = set()
        """The tables whose new columns were passed on since the last look."""

    def attach_position(self, position: ChangePosition, changes: ChangeContext) -> None:
        """Use the states and the `origin` of this position from now on."""
        self._states = position.tables
        self._origin = position.origin
        self.changes = changes

    def can_publish(self, logged: LogRelation, table: CatalogTable) -> bool:
        """Check whether changes can become events as the log has them, although columns were dropped."""
        state = self._states.get(table.name)
        if not (self.changes.publishes and state and state.version and logged.name == table.name):
            return False
        base = self.get_earlier_form(table.oid) or postgresql_catalog.parse_form(state.version)
        return has_key(logged, table.key) and lies_between(logged.columns, base, table.form)

    def may_alter(self, table: str) -> bool:
        """Check whether the copy of a table is up to date, and follows its definition without a load."""
        state = self._states.get(table)
        return state is not None and state.phase == "live" and self.changes.may_alter(table)

    def get_earlier_form(self, oid: int) -> NumberedForm | None:
        """Return the columns from before the alterations that the log has not passed yet, if there are any."""
        earlier = self._origin.get("earlier", {}).get(str(oid))
        return unpack_definition(earlier[1], NumberedForm) if earlier else None

    def locate_table(self, table: str, database: str) -> TableOrigin:
        schema = self._source.options.schema
        schema, name = split_name(table, "public") if schema == ALL_SCHEMAS else (schema or "public", table)
        known = next((known for known in self.by_id.values() if known.name == table), None)
        columns = known.columns if known else []
        key = known.key if known else []
        required = tuple(column.name for column in columns if column.is_required)
        serial = tuple(column.name for column in columns if column.default.startswith("nextval("))

        return TableOrigin(
            system="postgresql",
            database=database,
            schema=known.schema if known else schema,
            table=name,
            required=required,
            serial=serial,
            key_defaults=tuple((own.name, own.default) for own in columns if own.default and own.name in key),
        )

    # ---- what the log shows between two looks

    def note_partition(self, parent: CatalogTable, oid: int) -> CatalogChange:
        """Have the next look at the catalogue check that a partition with changes is there. It may be gone again."""
        unseen = self._origin.setdefault("partitions", [])
        if [parent.oid, oid] not in unseen:
            unseen.append([parent.oid, oid])
        return CatalogChange()

    def note_label(self, oid: int, label: str) -> None:
        """Have the next look at the catalogue check that an enum has this label. It may be renamed until then."""
        unseen = self._origin.setdefault("labels", [])
        if [oid, label] not in unseen:
            unseen.append([oid, label])

    async def note_new_columns(self, db: Database, oid: int, log_relation: LogRelation) -> Renames:
        """Accept the columns that were added to a table since the last look, if nothing else has changed.

        Events may also lose columns. Returns the renames that the catalogue or the order in the log shows.
        """
        table = self.by_id[oid]
        known, logged = ([own.name for own in part] for part in (table.log_columns, log_relation.columns))
        renamed = list(zip(known, logged, strict=True)) if set(known) == set(logged) else []

        for current in await self._read_tables(db, [table.name]):
            if current.oid != oid:  # another table has the name now
                continue
            renamed += compare_forms(table.form, current.form).renamed.items()
            if current.keeps_columns(table, may_drop=self.changes.publishes):
                self.by_id[oid] = replace(table, columns=current.columns, dropped_columns=current.dropped_columns)
                self._extended.add(oid)
        return Renames(columns=tuple((old, new) for old, new in renamed if old != new))

    # ---- a look at the catalogue

    async def describe_tables(
        self, db: Database, tables: Sequence[CatalogTable], known: Mapping[str, Any]
    ) -> dict[str, TableInfo]:
        """Compare each table with its `known` version, which it may have had under another name."""
        old_names = self._find_old_names(tables, known)
        infos = {}
        for table in tables:
            old_name = old_names.get(table.oid, table.name)
            info = await postgresql_catalog.describe_table(db, table, known.get(old_name))
            info = add_renames(table, info, known)
            infos[table.name] = await self._add_alteration(db, table, info, old_name, known.get(old_name))
        return infos

    def _find_old_names(self, tables: Sequence[CatalogTable], known: Mapping[str, Any]) -> dict[int, str]:
        """Map the id of each renamed table whose copy may follow it to its old name, which must be free."""
        gone = known.keys() - {table.name for table in tables}
        names = {postgresql_catalog.parse_oid_and_key(known[name])[0]: name for name in gone if self.may_alter(name)}
        renamed = [table for table in tables if table.oid in names and table.name not in known]
        return {
            table.oid: names[table.oid] for table in renamed if self.changes.may_rename(names[table.oid], table.name)
        }

    async def _add_alteration(
        self, db: Database, table: CatalogTable, info: TableInfo, old_name: str, known: Any
    ) -> TableInfo:
        """Say how the columns and the name have changed since the `known` version, unless that needs a load."""
        # A sink that publishes events needs no load if columns were only added or dropped.
        needs_load = info.reload and not (self.changes.publishes and info.reload.only_adds_or_drops)
        if known is None or needs_load or info.problem:
            return info
        keeps_name = old_name == table.name
        if keeps_name and known == info.version:
            return info
        base = postgresql_catalog.parse_form(known)
        if keeps_name and base == table.form:
            return info

        change = compare_forms(base, table.form)
        columns = await describe_columns(db, table)
        filled = [column for column in columns if column.name in change.added and column.name in table.filled]
        alteration = Alteration(
            schema=build_schema(table, columns),
            dropped=change.dropped,
            renamed=change.renamed,
            widened=change.widened,
            filled={column.name: decode_default(table, column, self._source.context) for column in filled},
            new_name="" if keeps_name else table.name,
        )

        # Up to its present end, the log may have changes in any form from the oldest unfinished alteration on.
        earlier = self._origin.setdefault("earlier", {})
        _, packed = earlier.get(str(table.oid), (0, pack_definition(base)))
        earlier[str(table.oid)] = [await self._source.find_log_end(), packed]
        return info._replace(alter=Alter(old_name, alteration))

    def adopt_tables(
        self, tables: Sequence[CatalogTable], infos: dict[str, TableInfo], known: Mapping[str, Any]
    ) -> set[int]:
        """End a look at the catalogue, and add to `infos` the loads that the log has made necessary since the last.

        Returns the ids of the tables whose descriptions have changed.
        """
        before = self.by_id
        self.by_id = {table.oid: table for table in tables}

        followed = {*infos, *(info.alter.table for info in infos.values() if info.alter)}
        gone = {name: postgresql_catalog.parse_oid_and_key(known[name]) for name in known.keys() - followed}
        self.dropped = {(oid, name): key for name, (oid, key) in gone.items()}

        for table in tables:
            infos[table.name] = self._add_reload(table, before.get(table.oid, table), infos[table.name])
        return {oid for oid in before.keys() | self.by_id.keys() if before.get(oid) != self.by_id.get(oid)}

    def _add_reload(self, table: CatalogTable, before: CatalogTable, info: TableInfo) -> TableInfo:
        """Add the load that the reading of the log has made necessary since the last look, if there is one."""
        requested = self.reloads.pop(table.name, None)
        reload = self._find_brief_change(table, before) or requested
        if not reload:
            return info
        return info._replace(reload=(info.reload or reload)._replace(only_adds_or_drops=False))

    def _find_brief_change(self, table: CatalogTable, before: CatalogTable) -> Reload | None:
        """Request a load if the log has had columns or partitions since the last look that the table lacks again."""
        if table.oid in self._extended and not table.keeps_columns(before, may_drop=self.changes.publishes):
            return Reload(table.name, _REDEFINED)
        if any(oid == table.oid and label not in table.labels for oid, label in self._origin.get("labels", ())):
            return Reload(table.name, "a value of an enum was renamed")
        unseen = {oid for parent, oid in self._origin.get("partitions", ()) if parent == table.oid}
        if unseen - {partition.oid for partition in table.partitions}:
            return Reload(table.name, "its partitions have changed", compatible=True)
        return None

    def forget_settled_notes(self, lsn: int) -> None:
        """Forget what had to wait for a look at the catalogue, and the entries of `origin` that lie before `lsn`."""
        self._extended = set()
        self._origin.pop("labels", None)
        self._origin.pop("partitions", None)

        fetched = {name: end for name, end in self._origin.pop("fetched", {}).items() if end > lsn}
        if fetched:
            self._origin["fetched"] = fetched
        earlier = {oid: entry for oid, entry in self._origin.pop("earlier", {}).items() if entry[0] > lsn}
        if earlier:
            self._origin["earlier"] = earlier


def add_renames(table: CatalogTable, info: TableInfo, known: Mapping[str, Any]) -> TableInfo:
    """Say which names a table or its columns had in the `known` versions, if its present name is among these."""
    version = known.get(table.name)
    if version in (None, info.version):
        return info
    if postgresql_catalog.parse_oid_and_key(version)[0] == table.oid:
        change = compare_forms(postgresql_catalog.parse_form(version), table.form)
        return info._replace(renames=Renames(columns=tuple(change.renamed.items())))

    # Another table had this name.
    names = (
        name for name, other in known.items() if other and postgresql_catalog.parse_oid_and_key(other)[0] == table.oid
    )
    return info._replace(renames=Renames(is_replaced=True, former_name=next(names, "")))


async def describe_columns(db: Any, table: CatalogTable) -> list[Column]:
    dimensions = {column.name: column.dimensions for column in table.columns}
    columns: list[Column] = await db.catalog.describe_types([(*own, dimensions[own.name]) for own in table.log_columns])
    return columns


def build_schema(table: CatalogTable, columns: Sequence[Column]) -> Schema:
    return Schema(tuple(column.field for column in columns), tuple(table.key))


def has_key(logged: LogRelation, key: Sequence[str]) -> bool:
    has_old_rows = len(logged.replica_identity) == len(logged.columns)
    return set(key) <= set(logged.replica_identity) if has_old_rows else set(key) == set(logged.replica_identity)


def decode_default(table: CatalogTable, column: Column, context: PluginContext) -> Any:
    """Return the value of a column in the rows that are older than it."""
    text = table.filled.get(column.name)
    decode = choose_output_decoder(column, context.count_changed_values)
    return decode(text) if decode and text is not None else text
