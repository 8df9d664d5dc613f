"""/v1/connectors: installs connectors on the nodes that allow them, and checks the `config` of tasks at submit.

One node that allows the packages installs them first, which fixes the version of every dependency. Only then does the
release become the setting `connectors.NAME`. Each node compares these settings with its environments, so a node that
joins or returns catches up by itself. A node offers a connector only while it has the pinned versions.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from aiohttp import web
from msgspec import Meta

from collect_node.schema.connectors import ConnectorDetails, ConnectorRelease, ConnectorStatus
from collect_node.schema.tasks import ProblemItem
from gossip.identity import NodeId
from node.api.context import Caller, record_change
from node.api.route import delete, get, put
from node.api.signature import From, Param
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused, build_not_found, build_parameter_error, build_refusal, build_validation_error
from node.config.setting import Setting
from node.config.values import PROGRAM
from node.core.scheduling.eligibility import PROGRAM_PREFIX
from node.execution.host.installer import INSTALL_TIMEOUT, Installer, InstallError
from node.execution.host.programs import (
    PIN_SCHEMA,
    REQUIREMENT_SCHEMA,
    check_pinned_release,
    check_release,
    read_installation,
)
from node.runtime.calls import NoAnswer
from node.service import Service, ServiceHost
from node.spec.connector_config import check_connector_config, list_connector_tables
from node.spec.effective import decode_spec, may_have_key
from node.spec.model import RequestBody

SYNC_INTERVAL = 0.5
"""Seconds between two comparisons of the settings with the environments."""
FIRST_RETRY = 15.0
LAST_RETRY = 900.0
"""Seconds until a failed installation is repeated. The delay doubles from the first value to the second."""
MAX_RESOLVERS = 3
"""Nodes that try a new release before it is refused. One of them may lack access to the package index."""
CALL_TIMEOUT = 5.0
CONNECTORS: Setting[ConnectorRelease | None] = Setting(
    "connectors.*",
    ConnectorRelease,
    None,
    "The packages and pinned versions of a connector. Change them with `collect connectors install`.",
    check=check_pinned_release,
)

log = get_logger(__name__)


class ConnectorBody(RequestBody):
    """A request to install a connector.

    `packages`: names with optional versions; by default the connector's name. `pins`: by default the newest.
    """

    packages: list[Annotated[str, Meta(extra_json_schema=REQUIREMENT_SCHEMA)]] = []
    pins: list[Annotated[str, Meta(extra_json_schema=PIN_SCHEMA)]] = []


class ListRefusedPackages(Call[list[str]], name="connector-refused"):
    """Any node -> all nodes: list the packages of this release that your node.toml does not allow."""

    release: ConnectorRelease


class ResolveRelease(Call[ConnectorRelease], name="connector-resolve"):
    """Any node -> a node that allows the packages: build an environment, and answer with its pins."""

    name: str
    release: ConnectorRelease


class ReportConnectors(Call[list[ConnectorStatus]], name="connector-status"):
    """Any node -> all nodes: report your connectors. `releases`: the sender's settings, which may be ahead of yours.

    `retry`: first forget the failure of this connector.
    """

    releases: dict[str, ConnectorRelease]
    retry: str = ""


class DescribeConnector(Call[ConnectorDetails | None], name="connector-details"):
    """Any node -> a node that offers the program. The answer is None if it was not installed as a connector."""

    name: str


class _Failure(NamedTuple):
    release: ConnectorRelease
    reason: str
    delay: float
    retry_at: float


def _check_name(
    name: Annotated[
        str, Param("The name of the connector.", shape=Annotated[str, Meta(pattern=f"^{PROGRAM.pattern}$")])
    ],
) -> str:
    if not PROGRAM.fullmatch(name):
        raise build_parameter_error(
            "name", "is not a valid name for a connector", value=name[:64], allowed="1 to 64 letters, digits, _ and -"
        )
    return name


ConnectorName = Annotated[str, From(_check_name)]


class ConnectorService(Service):
    tag = "connectors"
    settings = (CONNECTORS,)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._programs = host.health.programs
        self._failures: dict[str, _Failure] = {}
        self._releases: dict[str, ConnectorRelease] = {}
        self.checks = (self._check_configs,)
        host.settings.add_listener(CONNECTORS.prefix, self._read_releases)

    def _read_releases(self) -> None:
        releases = self.host.settings.get_all_values(CONNECTORS)
        self._releases = {name: release for name, release in releases.items() if PROGRAM.fullmatch(name)}
        self.host.health.outdated_programs = frozenset(self._list_pending())

    # ---- routes

    @get("/v1/connectors", role="viewer")
    async def list_connectors(self) -> list[ConnectorStatus]:
        """List the state of each connector and program on each live node."""
        return await self._collect_statuses()

    @get("/v1/connectors/{name}", role="viewer", problems=(404, 503))
    async def get_connector(self, name: ConnectorName) -> ConnectorDetails:
        """Get the options and the streams of a connector."""
        if (details := await self._fetch_details(name)) is None:
            raise build_not_found(
                f"no live node has a description of {name!r}; it is made by `collect connectors install {name}`"
            )
        return details

    @put("/v1/connectors/{name}", role="admin", problems=(409, 412, 503), destroys=False)
    async def install_connector(
        self, name: ConnectorName, body: ConnectorBody, caller: Caller, request: web.Request
    ) -> ConnectorRelease:
        """Install or upgrade a connector on all nodes that list its packages in `exec.packages`.

        Without `pins`, the answer comes when the first node has installed it, which can take minutes. The other nodes
        then install the same versions. 409 if no live node allows the packages.
        """
        release = ConnectorRelease(packages=tuple(body.packages or [name]), pins=tuple(body.pins))
        try:
            check_release(release)
        except ValueError as error:
            raise build_validation_error(
                [ProblemItem(pointer="/packages", message=str(error))], "the request"
            ) from None
        before = self._releases.get(name)
        record_change(request, before, release)
        if not release.pins:
            release = await self._resolve_release(name, release)
        await self.host.settings.update({CONNECTORS.prefix + name: release}, who=caller.name)
        record_change(request, before, release)
        await self._collect_statuses(retry=name)
        return release

    @delete("/v1/connectors/{name}", role="admin", problems=(404, 412, 422, 503), destroys=False)
    async def remove_connector(self, name: ConnectorName, caller: Caller, request: web.Request) -> ConnectorRelease:
        """Remove a connector from all nodes on which the mesh has installed it. Its tasks then wait."""
        if (release := self._releases.get(name)) is None:
            raise build_not_found(
                f"the mesh has not installed {name!r}; `collect connectors list` names its connectors"
            )
        await self.host.settings.update({CONNECTORS.prefix + name: None}, who=caller.name)
        record_change(request, release, None)
        return release

    async def _resolve_release(self, name: str, release: ConnectorRelease) -> ConnectorRelease:
        answers = await self.host.rpc.call_all(self._list_live_nodes(), ListRefusedPackages(release))
        allowing = [node for node in self._list_live_nodes() if answers.get(node) == []]
        if not allowing:
            refused = min(filter(None, answers.values()), key=len, default=list(release.packages))
            raise build_refusal(
                409,
                "not-allowed",
                f"no live node allows the package {refused[0]}; add {msgspec.json.encode(refused).decode()} to "
                "`packages` in [exec] of node.toml on the nodes that may run it, and restart them",
            )
        reasons = []
        for node in allowing[:MAX_RESOLVERS]:
            try:
                return await self.host.rpc.call_node(node, ResolveRelease(name, release), timeout=INSTALL_TIMEOUT)
            except (NoAnswer, Refused) as error:
                reasons.append(f"node {self.host.core.ownership.members[node].meta.name}: {error}")
        raise build_refusal(422, "not-installed", f"{name} was not installed, and nothing has changed; {reasons[0]}")

    def _list_live_nodes(self) -> list[NodeId]:
        core = self.host.core
        return sorted(core.ownership.get_live_nodes(), key=lambda node: (node != core.me, node))

    async def _collect_statuses(self, retry: str = "") -> list[ConnectorStatus]:
        statuses: list[ConnectorStatus] = []
        call = ReportConnectors(self._releases, retry)
        for node, answer in await self.host.collect_outcomes(call, within=CALL_TIMEOUT):
            if isinstance(answer, Exception):
                statuses += (ConnectorStatus(name=name, node=node, state="no answer") for name in call.releases)
            else:
                statuses += answer
        return sorted(statuses, key=lambda status: (status.name, status.node))

    async def _fetch_details(self, name: str) -> ConnectorDetails | None:
        """Ask the nodes that offer the program. Raises Refused if none of them answers."""
        failure = None
        for node in self._list_live_nodes():
            info = self.host.node_info.get(node)
            if node == self.host.core.me or (info is not None and PROGRAM_PREFIX + name in info.plugins):
                try:
                    if details := await self.host.rpc.call_node(node, DescribeConnector(name), timeout=CALL_TIMEOUT):
                        return details
                except NoAnswer as error:
                    failure = error
                except Refused:  # another node may answer
                    continue
        if failure is not None:
            raise build_refusal(503, "unanswered", f"{failure}; try again")
        return None

    async def _check_configs(self, _tenant: str, specs: Sequence[bytes]) -> None:
        known: dict[str, ConnectorDetails | None] = {}
        for data in specs:
            if not may_have_key(data, "program"):
                continue
            for pointer, table in list_connector_tables(decode_spec(data)):
                if (name := table["program"]) not in known:
                    known[name] = await self._fetch_details(name)
                if problems := await asyncio.to_thread(check_connector_config, table, known[name], pointer):
                    raise build_validation_error(problems)

    # ---- calls

    @handles
    async def _list_refused_packages(self, call: ListRefusedPackages) -> list[str]:
        return self._programs.list_refused_packages(call.release)

    @handles
    async def _resolve_here(self, call: ResolveRelease) -> ConnectorRelease:
        try:
            check_release(call.release)
            if not PROGRAM.fullmatch(call.name) or self._programs.list_refused_packages(call.release):
                raise build_refusal(409, "not-allowed", "its node.toml does not allow these packages")
            installer = Installer(self._programs.folder / call.name, from_mesh=True)
            async with installer.lock_environments():
                return read_installation(await self._build_environment(installer, call.release)).release
        except (InstallError, ValueError) as error:
            raise build_refusal(422, "not-installed", str(error)) from None

    @handles
    async def _describe_here(self, call: DescribeConnector) -> ConnectorDetails | None:
        installed = self._programs.find_installation(call.name)
        is_offered = call.name in self._programs and call.name not in self.host.health.outdated_programs
        return installed.details if installed and is_offered else None

    @handles
    async def _report_connectors(self, call: ReportConnectors) -> list[ConnectorStatus]:
        self._failures.pop(call.retry, None)
        self._announce_offers()
        names = {*call.releases, *self._programs.rules.commands, *self._programs.list_environments()}
        return [self._describe_status(name, call.releases.get(name)) for name in names]

    def _describe_status(self, name: str, release: ConnectorRelease | None) -> ConnectorStatus:
        status = self._programs.describe_status(name, self.host.config.node.name)
        if release is None or self._has_release(name, release):
            return status
        if refused := self._programs.list_refused_packages(release):
            reason = f"exec.packages in its node.toml does not list {refused[0]}"
            if status.state == "ready":
                return msgspec.structs.replace(status, reason=f"installed on its host with other versions; {reason}")
            return msgspec.structs.replace(status, state="not allowed", reason=reason)
        if (failure := self._failures.get(name)) and failure.release == release:
            return msgspec.structs.replace(status, state="failed", reason=failure.reason)
        return msgspec.structs.replace(status, state="installing", reason="")

    # ---- this node's environments

    def list_warnings(self) -> Iterable[str]:
        for name, failure in self._failures.items():
            if self._releases.get(name) == failure.release:
                yield f"the connector {name} is not installed on {self.host.config.node.name}: {failure.reason}"

    def _has_release(self, name: str, release: ConnectorRelease) -> bool:
        installed = self._programs.find_installation(name)
        return installed is not None and installed.release == release

    def _list_pending(self) -> list[str]:
        """List the connectors that this node must install, upgrade or remove."""
        programs = self._programs
        wanted = {
            name: candidate
            for name, candidate in self._releases.items()
            if not programs.list_refused_packages(candidate)
        }
        present = (name for name in programs.list_environments() if name not in wanted)
        unwanted = [
            name for name in present if (installation := programs.find_installation(name)) and installation.from_mesh
        ]
        return unwanted + [name for name, release in wanted.items() if not self._has_release(name, release)]

    def _announce_offers(self) -> None:
        """Tell the other nodes at once if the programs of this node have changed."""
        health = self.host.health
        health.outdated_programs = frozenset(self._list_pending())
        info = self.host.node_info.get(self.host.core.me)
        known = {name for name in info.plugins if name.startswith(PROGRAM_PREFIX)} if info else None
        if known is not None and known != {PROGRAM_PREFIX + name for name in health.list_programs()}:
            health.broadcast_node_info()

    async def run(self) -> None:
        while True:
            self._announce_offers()
            for name in sorted(self.host.health.outdated_programs):
                failure = self._failures.get(name)
                if not failure or failure.release != self._releases.get(name) or failure.retry_at < read_boottime():
                    await self._update_environment(name)
                    self._announce_offers()
            await asyncio.sleep(SYNC_INTERVAL)

    async def _build_environment(self, installer: Installer, release: ConnectorRelease) -> Path:
        return await installer.build_environment(release, allow_components=self._programs.rules.allow_components)

    async def _update_environment(self, name: str) -> None:
        """Install, upgrade or remove a connector, unless the setting or a command on this host makes that needless."""
        installer = Installer(self._programs.folder / name, from_mesh=True)
        release = self._releases.get(name)
        if release is None or self._programs.list_refused_packages(release):
            with contextlib.suppress(InstallError):  # it is not offered meanwhile
                async with installer.lock_environments():
                    if name in self._list_pending():
                        await installer.activate_environment(None)
                        log.info("a connector was removed", connector=name)
            return
        try:
            async with installer.lock_environments():
                environment = await self._build_environment(installer, release)
                if self._releases.get(name) != release or self._has_release(name, release):
                    return
                await installer.activate_environment(environment)
        except InstallError as error:
            delay = min(2 * self._failures[name].delay, LAST_RETRY) if name in self._failures else FIRST_RETRY
            self._failures[name] = _Failure(release, str(error), delay, read_boottime() + delay)
            log.warning("a connector could not be installed", connector=name, error=str(error))
        else:
            self._failures.pop(name, None)
            log.info("a connector was installed", connector=name, pins=" ".join(release.pins))
