"""Decides where the sink keeps the state tables for one schema of the user.

They go into the schema `_collect` if the system has schemas and the user may create tables there. Otherwise they lie
beside the user's tables. Tables that exist stay where they are, so all writers agree, whatever their privileges.

Each schema of the user has its own set of tables, so that users who share a database need not share any table.
"""

import hashlib
from typing import NamedTuple

from plugins.sql.database import STATE_MARKER, STATE_SCHEMA, Database

MAX_SUFFIX_BYTES = 40
"""With it, the longest name of a state table still fits into PostgreSQL's 63 bytes."""


class StatePlace(NamedTuple):
    """Where the state tables of a schema are.

    `schema`: the schema of the state tables. `suffix`: the end of their names. `lacks_schema`: the user's is missing.
    """

    schema: str | None
    suffix: str = ""
    lacks_schema: bool = False

    def quote_table(self, db: Database, name: str) -> str:
        return db.quote_table(self.schema, name + self.suffix)

    async def has_table(self, db: Database, name: str) -> bool:
        return await db.catalog.read_table_version(self.schema, name + self.suffix) is not None


async def locate_state(db: Database, schema: str | None) -> StatePlace:
    """Find the state tables for a schema, or choose their place. `schema` None: that of the connection.

    A sink with qualified names shares the state tables of the default schema.
    """
    schema, _ = db.locate_table(schema, "")
    survey = await db.catalog.survey_schema(schema)
    if survey is None:
        return StatePlace(schema)

    suffix = "" if survey.is_default else _build_suffix(survey.name)
    is_apart = STATE_MARKER + suffix in survey.markers or (survey.exists and survey.may_keep_apart)
    if survey.has_marker or not is_apart:
        return StatePlace(schema, lacks_schema=not survey.exists)
    return StatePlace(STATE_SCHEMA, suffix, lacks_schema=not survey.exists)


def _build_suffix(schema: str) -> str:
    encoded = schema.encode()
    if len(encoded) < MAX_SUFFIX_BYTES:
        return f"_{schema}"
    return f"_{hashlib.blake2b(encoded, digest_size=MAX_SUFFIX_BYTES // 2).hexdigest()}"
