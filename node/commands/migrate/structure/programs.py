"""Reads the views, triggers, routines and events of MySQL and SQLite."""

import re
from typing import NamedTuple

from collect_node.plugin import Permanent
from node.commands.migrate.structure.catalog import read_catalog
from node.commands.migrate.structure.inventory import Inventory
from node.commands.migrate.structure.plan import Finding
from node.commands.migrate.structure.quoting import quote_text
from plugins.mysql.definitions import read_privileges
from plugins.mysql.dialect import Mysql
from plugins.sql.database import Database

_SETTINGS = ("sql_mode", "collation_connection", "time_zone")
_ACCOUNT = r"(?:`(?:[^`]|``)*`|\"(?:[^\"]|\"\")*\"|[\w.%-]+)"
_DEFINER = re.compile(rf"^(CREATE (?:ALGORITHM=\w+ )?)DEFINER={_ACCOUNT}(?:@{_ACCOUNT}?)? ")
_HIDDEN_WITHOUT = {
    "tables": ("SELECT",),
    "triggers": ("TRIGGER",),
    "routines": ("EXECUTE", "ALTER ROUTINE", "CREATE ROUTINE", "SHOW_ROUTINE"),
}
"""What MySQL's catalogue shows only to a user who has one of these privileges on the whole database."""


class Program(NamedTuple):
    """A view, a trigger, a routine or an event.

    `sql`: its CREATE statement without a definer; "" if the user may not read it. `table`: the table of a trigger.
    `settings`: the session variables with which MySQL has created it.
    """

    kind: str
    name: str
    sql: str
    table: str = ""
    settings: str = ""


async def read_programs(source: Database, inventory: Inventory) -> list[Program]:
    """List them without the triggers of tables that are left out. Triggers are in the order in which they fire."""
    if isinstance(source, Mysql):
        programs = await _read_mysql_programs(source)
    else:
        rows = await source.fetch_rows(
            "SELECT type, name, sql, CASE type WHEN 'trigger' THEN tbl_name ELSE '' END FROM sqlite_master "
            "WHERE type IN ('view', 'trigger')"
        )
        programs = [Program(*row) for row in rows]
    return [program for program in programs if program.table not in inventory.left_out]


async def _read_mysql_programs(source: Mysql) -> list[Program]:
    order = await source.fetch_rows(
        "SELECT trigger_name FROM information_schema.triggers WHERE trigger_schema = DATABASE() ORDER BY action_order"
    )
    places = {name: place for place, (name,) in enumerate(order)}

    programs = []
    for entry in sorted(await read_catalog(source), key=lambda entry: places.get(entry.name, -1)):
        if entry.kind in ("table", "index", "constraint", "foreign-key"):
            continue
        name = entry.name or entry.table
        try:
            row = await source.catalog.show_create(entry.kind.upper(), name)
        except Permanent:
            # The user may not read the definition. The program stays in the list, with an empty text.
            row = {}
        sql = row.get(f"Create {entry.kind.title()}") or row.get("SQL Original Statement") or ""
        settings = ", ".join(f"{key} = {quote_text(row[key])}" for key in _SETTINGS if key in row)
        programs.append(
            Program(entry.kind, name, _DEFINER.sub(r"\1", sql), entry.table if entry.name else "", settings)
        )
    return programs


async def find_hidden_objects(source: Mysql, inventory: Inventory) -> list[Finding]:
    """Report the kinds of objects that the source may have without showing them to this user."""
    privileges = await read_privileges(source, None, is_mariadb=source.is_mariadb)
    held = privileges.get("*", set())
    needed = dict(_HIDDEN_WITHOUT)
    [[scheduler]] = await source.fetch_rows("SELECT @@event_scheduler")
    if scheduler == "ON":
        needed["events"] = ("EVENT",)
    if all({"TRIGGER", "ALL PRIVILEGES"} & privileges.get(table, set()) for table in inventory.tables):
        del needed["triggers"]

    return [
        Finding(
            "loss",
            "hidden",
            kind,
            f"the source may have {kind} that it does not show to this user",
            f"grant {names[0]} on the whole database to the source's user",
        )
        for kind, names in needed.items()
        if not held & {*names, "ALL PRIVILEGES"}
    ]
