"""Converts a dialect that was written for version 3.0, whose `Database` has the methods of all roles itself."""

import functools
from operator import attrgetter
from typing import Any

from collect_node.plugin import Permanent
from plugins.sql.database import Database, DatabaseCatalog, DatabaseEditor, DatabaseReader, DatabaseRole, DatabaseWriter

ROLES = {"catalog": DatabaseCatalog, "reader": DatabaseReader, "editor": DatabaseEditor, "writer": DatabaseWriter}


def supply_roles(db: Database) -> Database:
    """Give such a connection roles that call its methods. Any other connection stays as it is."""
    dialect: type = type(db)
    if members := _find_role_members(dialect):
        for role, default in ROLES.items():
            if inherited := getattr(db, role, None):  # it may extend one of our dialects
                _set_attribute(db, role, inherited)
            base: type = type(inherited) if inherited else default
            setattr(db, role, _derive_role(base, members)(db))
        db.__class__ = _derive_connection(dialect)
    return db


def _list_members(role: type) -> set[str]:
    return set(dir(role)) - set(dir(DatabaseRole))


@functools.cache
def _find_role_members(dialect: type) -> frozenset[str]:
    return frozenset(name for role in ROLES.values() for name in _list_members(role) if hasattr(dialect, name))


@functools.cache
def _derive_role(base: type, members: frozenset[str]) -> type:
    """Derive a role that takes these members from its connection."""
    overrides = {name: property(attrgetter(f"_db.{name}")) for name in members & _list_members(base)}
    return type(base.__name__, (base,), overrides)


@functools.cache
def _derive_connection(dialect: type) -> type:
    """Add a last base class, in which `self.method` and `super().method` find what the dialect used to inherit."""
    defaults = {
        name: property(functools.partial(_get_default, role, name))
        for role, base in ROLES.items()
        for name in _list_members(base)
    }
    return type(dialect.__name__, (dialect, type("Defaults", (), defaults)), {"__setattr__": _set_attribute})


def _get_default(role: str, name: str, db: Database) -> Any:
    derived = getattr(db, role)
    return getattr(super(type(derived), derived), name)


def _set_attribute(db: Database, name: str, value: object) -> None:
    if name in ROLES and not isinstance(value, DatabaseRole):
        raise Permanent(
            f"the SQL dialect {db.name} has an attribute `{name}`, which `Database` now uses itself; "
            "rename it in the dialect",
            code="plugin",
        )
    object.__setattr__(db, name, value)
