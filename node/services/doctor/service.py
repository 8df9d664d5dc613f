"""/v1/doctor: has every live node examine its host and its connections."""

import asyncio
import contextlib
import resource
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web

from collect_node.schema.cluster import Diagnosis
from gossip.identity import NodeId
from node.api.request import check_parameters
from node.api.response import json_answer
from node.api.route import Route, part
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import Host, Service
from node.services.doctor.diagnosis import ROOT_REMEDY, Examination, diagnose

WITHIN = 3.0
"""Seconds that a node has to report its time."""
ROOT_RETRY_INTERVAL = 5.0
"""Seconds between attempts to use a dropped root again."""


async def read(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(await part(request, Doctor).diagnoses())


class Doctor(Service):
    routes = (
        Route(
            method="GET",
            path="/v1/doctor",
            handler=read,
            name="read_doctor",
            about="Checks ports, clocks, disks and versions of all live nodes. Each finding has a remedy.",
            tag="mesh",
            role="viewer",
            answers={200: list[Diagnosis]},
        ),
    )

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.parts = (self,)
        self.calls = {"examine": self._examine, "time": _time}

    def warnings(self) -> Iterable[str]:
        for root, cause in self.host.health.root_errors.items():
            yield f"the root {root} cannot be used: {cause}; {ROOT_REMEDY}"

    async def run(self) -> None:
        while self.host.health.root_errors:
            await asyncio.sleep(ROOT_RETRY_INTERVAL)
            await self.host.health.recover_roots()

    async def diagnoses(self) -> list[Diagnosis]:
        found = await asyncio.gather(*map(self._examination, sorted(self.host.core.ownership.live())))
        examined = [each for each in found if isinstance(each, Examination)]
        return [*(each for each in found if isinstance(each, Diagnosis)), *diagnose(examined)]

    async def _examination(self, node: NodeId) -> Examination | Diagnosis:
        name = self.host.core.ownership.members[node].meta.name
        try:
            return msgspec.convert(
                await self.host.rpc.call(node, "examine", {}, timeout=2 * WITHIN), Examination
            )
        except (NoAnswer, Refused, OSError) as error:
            what = f"{name} was not examined: {error}"
            return Diagnosis(
                check="nodes", state="warning", what=what, remedy="look at its log and its version"
            )

    async def _examine(self, _: dict[str, Any]) -> Any:
        host, facts = self.host, self.host.health.facts()
        found = Examination(
            name=facts.name,
            version=host.version,
            free_bytes=shutil.disk_usage(host.data).free,
            most_files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            certificate_days=_days_left(host.config.http.tls_cert),
            finds_others=host.config.mesh.mdns or bool(host.config.mesh.seeds),
            plugins=frozenset(facts.plugins),
            secrets=frozenset(facts.secrets),
            shared_roots={
                name: root_id for name, (shared, root_id) in facts.roots.items() if shared and root_id
            },
            root_errors=facts.root_errors,
        )
        await asyncio.gather(
            *(self._probe(node, found) for node in host.core.ownership.live() - {host.core.me})
        )
        return msgspec.to_builtins(found)

    async def _probe(self, node: NodeId, into: Examination) -> None:
        """The other node reads its clock before this one does, so a slow answer never looks like a wrong clock."""
        member = self.host.core.ownership.members[node]
        try:
            with contextlib.suppress(Refused):  # the node is reachable, but did not report its time
                into.skew[member.meta.name] = (
                    await self.host.rpc.call(node, "time", {}, timeout=WITHIN) - time.time()
                )
        except NoAnswer:
            into.unreached[member.meta.name] = member.address


async def _time(_: dict[str, Any]) -> float:
    return time.time()


def _days_left(certificate: Path | None) -> float | None:
    if certificate is None:
        return None
    from cryptography import x509

    try:
        end = x509.load_pem_x509_certificate(certificate.read_bytes()).not_valid_after_utc
    except ValueError:  # it is being replaced
        return None
    return (end.timestamp() - time.time()) / 86_400
