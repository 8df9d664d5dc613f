"""/v1/backup: how up to date the backup of each node is, and whether it can be read."""

from aiohttp import web

from collect_node.schema.backup import BackupStatus, SettingsBackup
from node.api.request import Nothing, check_parameters, read_table
from node.api.response import json_answer
from node.api.route import Route, part
from node.services.backup.backups import Backups


async def status(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(await part(request, Backups).everywhere("backup-status"))


async def drill(request: web.Request) -> web.Response:
    check_parameters(request)
    await read_table(request, Nothing)
    return json_answer(await part(request, Backups).everywhere("backup-drill"))


async def restore(request: web.Request) -> web.Response:
    """Returns the kinds of records that changed."""
    check_parameters(request)
    body, _ = await read_table(request, SettingsBackup)
    return json_answer(await part(request, Backups).restore(body.records))


ROUTES = (
    Route(
        method="GET", path="/v1/backup", handler=status, name="read_backup", tag="backup", role="viewer",
        about="The backup of each live node.", answers={200: list[BackupStatus]},
    ),
    Route(
        method="POST", path="/v1/backup/drill", handler=drill, name="drill_backup", tag="backup", role="operator",
        about="Have each live node read a slot from its backup, and compare it.", answers={200: list[BackupStatus]},
        problems=(422,),
    ),
    Route(
        method="POST", path="/v1/backup/settings", handler=restore, name="restore_settings", tag="backup", role="admin",
        about="Merge the settings and access tokens of a backup into this mesh.", body=SettingsBackup,
        answers={200: list[str]}, problems=(422, 503),
    ),
)  # fmt: skip
