"""Speaks to the main mesh as a site does, over HTTPS, with requests that the tests choose."""

import asyncio
import io
from collections.abc import Callable
from typing import Any

import aiohttp
import msgspec

from collect_node.client.client import AsyncClient
from collect_node.schema.sites import (
    ENROLL_PATH,
    SITE_PROTOCOL,
    SYNC_PATH,
    Assignment,
    SiteReport,
    SyncAnswer,
    SyncRequest,
)
from node.features.sites.protocol import site_tokens
from tests.support.waiting import HANG_TIMEOUT


class SiteCaller:
    def __init__(self, token: str) -> None:
        self.token = site_tokens.parse_site_token(token)
        self.url, self.context = self.token.urls[0], site_tokens.build_client_context(self.token.authority)
        self.credential = site_tokens.generate_credential(self.token.name)
        self.instance, self.previous = site_tokens.generate_instance(), list[str]()
        self.computer, self.is_copy = "first", False
        self.is_restored = False
        self.uptime = 0.0
        self.digest, self.assignments = "", dict[str, Assignment]()

    async def send(self, path: str, body: Any = None, method: str = "POST") -> tuple[int, Any]:
        headers = site_tokens.build_site_headers(self.credential, self.instance)
        data = io.BytesIO(body if isinstance(body, bytes) else msgspec.json.encode(body))
        async with (
            aiohttp.ClientSession() as session,
            session.request(method, self.url + path, data=data, headers=headers, ssl=self.context) as response,
        ):
            return response.status, await response.json(content_type=None)

    async def enroll(self, protocol: int = SITE_PROTOCOL) -> tuple[int, Any]:
        verifier = site_tokens.hash_credential(self.credential).hex()
        body = {"name": self.token.name, "secret": self.token.secret.hex(), "verifier": verifier}
        return await self.send(ENROLL_PATH, {**body, "protocol": protocol})

    async def sync(self, report: SiteReport | None = None) -> tuple[int, Any]:
        request = SyncRequest(report=report or SiteReport(), previous=self.previous, digest=self.digest)
        request.computer, request.is_copy = self.computer, self.is_copy
        request.is_restored = self.is_restored
        request.uptime = self.uptime
        status, body = await self.send(SYNC_PATH, request)
        if status == 200:
            answer = msgspec.convert(body, SyncAnswer)
            self.digest, self.previous = answer.digest, [self.instance]
            if answer.assignments is not None:
                self.assignments = {assignment.name: assignment for assignment in answer.assignments}
        return status, body

    async def sync_until(self, is_done: Callable[[dict[str, Assignment]], object]) -> None:
        async with asyncio.timeout(HANG_TIMEOUT):
            while (await self.sync())[0] != 200 or not is_done(self.assignments):
                await asyncio.sleep(0.06)

    async def wait_for_assignment(self, name: str, **fields: Any) -> Assignment:
        await self.sync_until(
            lambda has: name in has and all(getattr(has[name], key) == at for key, at in fields.items())
        )
        return self.assignments[name]


async def join_site(client: AsyncClient, name: str, **labels: str) -> SiteCaller:
    site = SiteCaller((await client.add_site(name, labels=labels)).token)
    async with asyncio.timeout(HANG_TIMEOUT):
        while True:  # the node that it dials may hear of the site a moment later
            try:
                if (await site.enroll())[0] == 200:
                    break
            except aiohttp.ClientConnectionError:
                await asyncio.sleep(0.05)
    await site.sync_until(lambda _: True)
    return site


def build_task(name: str, sites: dict[str, str], **more: Any) -> dict[str, Any]:
    source = {"plugin": "sql", "connection": "till", "table": "sales"}
    sink = {"plugin": "http", "url": "https://warehouse.example.com/rows"}
    return {"name": name, "sites": sites, "source": source, "sink": sink, **more}


def get_code(answer: tuple[int, Any]) -> tuple[int, str]:
    return answer[0], answer[1]["type"].rpartition(":")[2]
