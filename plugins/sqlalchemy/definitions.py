"""Finds the triggers and grants that a table loses when it is dropped. SQLAlchemy reflects neither."""

import sqlalchemy as sa

from plugins.sqlalchemy.columns import get_system

_MYSQL = (
    "SELECT COUNT(*) FROM information_schema.triggers WHERE event_object_table = :name AND trigger_schema = :schema",
)
_COUNTS = {
    "firebird": (
        "SELECT COUNT(*) FROM rdb$triggers WHERE rdb$relation_name = :name AND rdb$system_flag = 0",
        "SELECT COUNT(*) FROM rdb$user_privileges WHERE rdb$relation_name = :name AND rdb$user <> rdb$grantor",
    ),
    "mariadb": _MYSQL,
    "mssql": (
        "SELECT COUNT(*) FROM sys.triggers WHERE parent_id = OBJECT_ID(:quoted)",
        "SELECT COUNT(*) FROM sys.database_permissions WHERE class = 1 AND major_id = OBJECT_ID(:quoted)",
    ),
    "mysql": _MYSQL,
    "oracle": (
        "SELECT COUNT(*) FROM all_triggers WHERE table_name = :name AND table_owner = :schema",
        "SELECT COUNT(*) FROM all_tab_privs WHERE table_name = :name AND table_schema = :schema",
    ),
    "postgresql": (
        "SELECT COUNT(*) FROM pg_trigger WHERE tgrelid = to_regclass(:quoted) AND NOT tgisinternal",
        "SELECT COUNT(*) FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass(:quoted) AND grantee <> relowner",
    ),
    "sqlite": ("SELECT COUNT(*) FROM sqlite_master WHERE type = 'trigger' AND lower(tbl_name) = lower(:name)",),
}
"""For each system, the queries that count them. MySQL keeps the grants of a dropped table."""


def has_triggers_or_grants(db: sa.Connection, table: sa.Table) -> bool | None:
    """Check whether a table has a trigger, or a grant to another user. Returns None for an unknown system."""
    dialect = db.dialect
    queries = _COUNTS.get(get_system(dialect))
    if queries is None:
        return None

    names = {"name": table.name, "schema": table.schema or dialect.default_schema_name or ""}
    if dialect.requires_name_normalize:  # its catalog has the names in upper case
        names = {key: dialect.denormalize_name(name) for key, name in names.items()}
    values = {key: str(name) for key, name in names.items()}
    values["quoted"] = dialect.identifier_preparer.format_table(table)
    return any(db.scalar(sa.text(query), values) for query in queries)
