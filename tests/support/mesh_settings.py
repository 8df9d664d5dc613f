"""Changes the settings of a running mesh through its HTTP API."""

from typing import Any

from msgspec.json import encode

from collect_node import AsyncClient
from collect_node.schema.cluster import SettingRevision


async def change_settings(client: AsyncClient, changes: dict[str, Any]) -> None:
    await client.request("PATCH", "/v1/config", SettingRevision, body=encode({"changes": changes}))
