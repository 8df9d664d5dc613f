"""/v1/doctor: has every live node examine its host and its connections."""

import asyncio
import resource
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

from collect_node.schema.cluster import Diagnosis
from gossip.identity import NodeId
from node.api.route import get
from node.calls import Call, handles
from node.problems import Refused
from node.runtime.calls import NoAnswer
from node.service import Service
from node.services.doctor.diagnosis import ROOT_REMEDY, Examination, diagnose_nodes

PROBE_TIMEOUT = 3.0
"""Seconds that a node has to report its time."""
ROOT_RETRY_INTERVAL = 5.0
"""Seconds between attempts to use a dropped root again."""


class ExamineNode(Call[Examination], name="examine"):
    """Any node -> all nodes: examine the host and the connections to the other members."""


class ReadClock(Call[float], name="time"):
    """An examined node -> the others: report the time, in Unix seconds."""


class DoctorService(Service):
    tag = "mesh"

    def list_warnings(self) -> Iterable[str]:
        for root, cause in self.host.health.root_errors.items():
            yield f"the root {root} cannot be used: {cause}; {ROOT_REMEDY}"

    async def run(self) -> None:
        while self.host.health.root_errors:
            await asyncio.sleep(ROOT_RETRY_INTERVAL)
            await self.host.health.recover_roots()

    @get("/v1/doctor", role="viewer")
    async def read_doctor(self) -> list[Diagnosis]:
        """Check the ports, clocks, disks and versions of all live nodes. Each finding has a remedy."""
        results = await asyncio.gather(*map(self._fetch_examination, sorted(self.host.core.ownership.get_live_nodes())))
        examined = [result for result in results if isinstance(result, Examination)]
        return [*(result for result in results if isinstance(result, Diagnosis)), *diagnose_nodes(examined)]

    async def _fetch_examination(self, node: NodeId) -> Examination | Diagnosis:
        name = self.host.core.ownership.members[node].meta.name
        try:
            return await self.host.rpc.call_node(node, ExamineNode(), timeout=2 * PROBE_TIMEOUT)
        except (NoAnswer, Refused, OSError) as error:
            what = f"{name} was not examined: {error}"
            return Diagnosis(check="nodes", state="warning", what=what, remedy="look at its log and its version")

    @handles
    async def _examine_node(self, _: ExamineNode) -> Examination:
        host, facts = self.host, self.host.health.build_facts()
        examination = Examination(
            name=facts.name,
            version=host.version,
            free_bytes=shutil.disk_usage(host.data).free,
            most_files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
            certificate_days=_count_days_left(host.config.http.tls_cert),
            finds_others=host.config.mesh.mdns or bool(host.config.mesh.seeds),
            plugins=frozenset(facts.plugins),
            secrets=frozenset(facts.secrets),
            shared_roots={name: root_id for name, (shared, root_id) in facts.roots.items() if shared and root_id},
            root_errors=facts.root_errors,
        )
        peers = host.core.ownership.get_live_nodes() - {host.core.me}
        await asyncio.gather(*(self._probe_peer(node, examination) for node in peers))
        return examination

    async def _probe_peer(self, node: NodeId, examination: Examination) -> None:
        """Compare clocks. The other node reads its clock first, so a slow answer never looks like a wrong clock."""
        member = self.host.core.ownership.members[node]
        try:
            peer_time = await self.host.rpc.call_node(node, ReadClock(), timeout=PROBE_TIMEOUT)
            examination.skew[member.meta.name] = peer_time - time.time()
        except Refused:  # the node is reachable, but did not report its time
            pass
        except NoAnswer:
            examination.unreached[member.meta.name] = member.address

    @handles
    async def _read_clock(self, _: ReadClock) -> float:
        return time.time()


def _count_days_left(certificate: Path | None) -> float | None:
    if certificate is None:
        return None
    from cryptography import x509

    try:
        end = x509.load_pem_x509_certificate(certificate.read_bytes()).not_valid_after_utc
    except ValueError:  # it is being replaced
        return None
    return (end.timestamp() - time.time()) / 86_400
