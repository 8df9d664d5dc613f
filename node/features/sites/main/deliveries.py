"""The route through which sites deliver their buffers. It passes their bytes to a session, and decodes none of them."""

import time
from typing import Annotated

import msgspec
from aiohttp import web

from collect_node.schema.sites import DELIVERY_PATH
from collect_node.schema.spec import Limits
from node.api.request import read_body
from node.api.route import post
from node.api.signature import Param
from node.base.problems import build_refusal
from node.core.protocol.jobs import Job, JobKey
from node.core.protocol.wire import pack_job
from node.execution.host.job_calls import ReceiveJob
from node.execution.remote.deliveries import DeliveryReply
from node.execution.remote.session_calls import MAX_SESSION_BYTES, ExchangeSession, OpenSession, SessionOutput
from node.features.sites.main.catalog import SiteTaskEntry
from node.features.sites.main.directory import SiteDirectory
from node.features.sites.main.sealed_errors import seal_error
from node.service import ServiceHost
from sharding.ownership import NO_TOKEN

BINARY = "application/octet-stream"
GATHER_SECONDS = 1.0
"""For how long a request that waits collects further answers, which saves the site a round trip for each."""
PENALTY_SECONDS = 5.0
"""For how long a site may open no session after it has sent malformed data."""


class DeliveryRoutes:
    tag = "sites"

    def __init__(self, host: ServiceHost, directory: SiteDirectory) -> None:
        self._host = host
        self._directory = directory
        self._barred_until: dict[str, float] = {}

    @post(
        DELIVERY_PATH,
        open=True,
        body=bytes,
        media=(BINARY,),
        answer_media=(BINARY,),
        problems=(404, 409, 410, 429, 503),
        destroys=False,
        long_poll=True,
    )
    async def deliver_records(
        self,
        request: web.Request,
        task: Annotated[str, Param("The id of an assigned task.")],
        session: Annotated[str, Param("From the previous answer. Without it, a session is opened.")] = "",
        number: Annotated[
            int, msgspec.Meta(ge=0, le=1 << 40), Param("Counts the requests of the session, from 0.")
        ] = 0,
        *,
        wait: Annotated[bool, Param("Wait a few seconds for the sink to answer.")] = False,
        gather: Annotated[bool, Param("After an answer, wait for further ones.")] = True,
    ) -> web.Response:
        """Send a part of the buffer of a site to the sink of a task, or rows to a comparison. Only sites use it."""
        site = self._directory.authenticate_site(request)
        await self._directory.find_assigned_task(site, task)
        data = await read_body(request.clone(client_max_size=MAX_SESSION_BYTES))
        await self._directory.limit_bytes(site, len(data))

        site = self._directory.authenticate_site(request)  # it may have been revoked or relabelled meanwhile
        assigned = await self._directory.find_assigned_task(site, task)
        session = session or await self._open_session(site.name, assigned)
        call = ExchangeSession(session, data, wait, site.name, number, task)
        if gather:
            output = await self._exchange_data(call)
        else:
            output = await self._host.rpc.call_local(call)

        if output.code == "malformed":
            self._barred_until[site.name] = time.monotonic() + PENALTY_SECONDS
        reply = DeliveryReply(session, seal_error(output, self._host))
        return web.Response(body=msgspec.msgpack.encode(reply), content_type=BINARY)

    async def _open_session(self, site: str, task: SiteTaskEntry) -> str:
        if (wait := self._barred_until.get(site, 0) - time.monotonic()) > 0:
            raise build_refusal(429, "site-limit", f"the site {site} has sent malformed data", retry_after=wait)
        spec = task.spec
        key = JobKey(task.id, "", ReceiveJob.kind)
        encoded = msgspec.json.encode(msgspec.structs.replace(spec, limits=Limits()))
        job = Job(key=key, tenant=spec.tenant, spec=encoded, token=NO_TOKEN, mode=spec.mode, site=site)
        job = ReceiveJob(task.list_earlier_specs()).to_job(job)
        return await self._host.rpc.call_local(OpenSession(pack_job(job), task.roots, task.origin, site))

    async def _exchange_data(self, call: ExchangeSession) -> SessionOutput:
        """Pass a request to its session. If it waits, collect further answers for up to GATHER_SECONDS."""
        output = await self._host.rpc.call_local(call)
        began = time.monotonic()
        while call.wait and 0 < len(output.data) < MAX_SESSION_BYTES and not output.has_ended:
            if time.monotonic() - began > GATHER_SECONDS:
                break
            more = await self._host.rpc.call_local(msgspec.structs.replace(call, data=b"", number=None))
            output = msgspec.structs.replace(more, data=output.data + more.data)
        return output
