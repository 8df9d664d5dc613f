"""Opens the source that reads the changes of a PostgreSQL database."""

import contextlib
from collections.abc import AsyncIterator

from msgspec.structs import replace

from collect_node.plugin.testing import make_context
from plugins.postgresql.changes import PostgresqlChanges
from tests.plugins.databases import ScratchDatabase


@contextlib.asynccontextmanager
async def open_source(base: ScratchDatabase, alerts: list[str], **options: str) -> AsyncIterator[PostgresqlChanges]:
    async def note_alert(text: str, **_: object) -> None:
        alerts.append(text)

    source = PostgresqlChanges()
    context = make_context(PostgresqlChanges.Options(url=base.url, table="t", **options))
    await source.initialize(replace(context, alert=note_alert))
    try:
        yield source
    finally:
        await source.shutdown()
