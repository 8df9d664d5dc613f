"""Gathers the symptoms of all nodes into alerts, and sends the messages. Only one member does that at a time."""

import asyncio
import contextlib
import math
from collections.abc import Iterator
from datetime import UTC, datetime

from msgspec.structs import replace
from structlog import get_logger

from collect_node.schema.alerts import Alert, AlertExample, AlertGroup, AlertSetup, AlertStatus, ReceiverTest
from collect_node.schema.cluster import Concern
from gossip.identity import NodeId
from node.api.route import get, post
from node.calls import Call, ListConcerns, handles
from node.clock import boottime
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer
from node.service import Host
from node.services.alerts import lifecycle
from node.services.alerts.delivery import TIMEOUT, Courier, Undelivered
from node.services.alerts.messages import Message, summary
from node.services.alerts.settings import (
    INTERVAL,
    LINK,
    RECEIVERS,
    REPEAT,
    RESOLVE_AFTER,
    RULES,
    WAIT,
    Receiver,
)
from node.services.alerts.store import AlertStore
from node.services.alerts.symptoms import LONGEST, Symptom, grouped, merged

log = get_logger(__name__)

HEARTBEAT = 60.0
SETTLE = 3
"""Rounds that a new steward waits while it learns what its predecessor has sent."""


class ListAlertGroups(Call[list[AlertGroup] | None], name="alert-findings"):
    """The alert steward -> all nodes: list the groups of the last scan. The answer is None before the first scan."""


class SendTestAlert(Call[str | None], name="alert-test"):
    """Any node -> the alert steward: send a test message to the receiver `name`. The answer is the error, if any."""

    name: str


class AlertSteward:
    tag = "alerts"

    def __init__(self, host: Host, store: AlertStore) -> None:
        self._host, self._store, self._settings = host, store, host.settings
        self._courier = Courier(host.secrets, host.rules)
        self._rounds = 0
        self._answers: dict[NodeId, list[AlertGroup]] = {}
        self._smaller_since: dict[str, float] = {}
        self._beats: dict[str, float] = {}
        self._failing: dict[str, tuple[Receiver, str]] = {}
        self.sending: dict[str, asyncio.Task[None]] = {}
        """By receiver, so that a slow receiver delays no other."""

    def elected(self) -> NodeId:
        """The live member that has the most of the receivers' secrets. The lowest id breaks ties."""
        core = self._host.core
        needed = {name for receiver in self._settings.all(RECEIVERS).values() for name in receiver.secrets}

        def rank(node: NodeId) -> tuple[int, NodeId]:
            facts = self._host.node_facts.get(node)
            return len(needed.difference(facts.secrets if facts else ())), node

        return min(core.ownership.live() | {core.me}, key=rank)

    async def round(self) -> None:
        self._rounds = self._rounds + 1 if self.elected() == self._host.core.me else 0
        if self._rounds < SETTLE:
            self._answers, self._smaller_since = {}, {}
            return
        await self._update()
        for name, receiver in self._settings.all(RECEIVERS).items():
            if name not in self.sending or self.sending[name].done():
                serve = self._beat if receiver.kind == "heartbeat" else self._notify
                self.sending[name] = asyncio.create_task(serve(name, receiver))

    def warnings(self) -> Iterator[str]:
        for name, (receiver, reason) in self._failing.items():
            if self._rounds and receiver == self._settings.get(RECEIVERS, name):
                yield f"alerts do not reach the receiver {name}: {reason}; try `collect alert test {name}`"

    # ---- alerts

    async def _gather(self) -> tuple[dict[str, AlertGroup], bool]:
        """The groups of the mesh, and whether they cover all tasks. If a node is silent, its last answer counts."""
        rpc = self._host.rpc
        answers = await self._host.ask_live_nodes(ListAlertGroups())
        fresh = {node: groups for node, groups in answers.items() if groups is not None}
        self._answers = {node: fresh.get(node, self._answers.get(node, [])) for node in answers}
        concerns = await rpc.call(rpc.me, ListConcerns(), timeout=1.0)
        parts = [grouped(map(_symptom, concerns), ()), *self._answers.values()]
        whole = len(fresh) == len(answers) and not any(concern.failing for concern in concerns)
        return merged(group for part in parts for group in part), whole

    async def _update(self) -> None:
        groups, whole = await self._gather()
        before, now = self._store.alerts.all(), datetime.now(UTC)
        groups = lifecycle.limited(groups.values(), self._store.open_ids())
        # While tasks move to another node, no node reports them. So an alert shrinks as slowly as it resolves.
        smaller = [name for name, alert in before.items() if lifecycle.shrinks(alert, groups.get(name))]
        known = self._smaller_since if whole else {}
        self._smaller_since = {name: known.get(name, boottime()) for name in smaller}
        limit = boottime() - self._settings.get(RESOLVE_AFTER) if whole else -math.inf
        held = {name for name, since in self._smaller_since.items() if since > limit}
        after: dict[str, Alert | None] = {
            name: lifecycle.present(before.get(name), groups[name], now=now, wait=self._wait(groups[name]))
            for name in groups.keys() - held
        }
        for name in before.keys() - groups.keys():
            after[name] = lifecycle.absent(before[name], now=now, settled=name not in held)
        changes = {name: alert for name, alert in after.items() if alert != before.get(name)}
        for name, alert in changes.items():
            if alert and alert.state not in ("pending", before[name].state if name in before else ""):
                log.info("alert", id=name, state=alert.state, summary=summary(alert))
        with contextlib.suppress(Refused):  # a full disk must not stop alerts; the members have them
            await self._store.alerts.put(changes)

    def _wait(self, group: AlertGroup) -> float:
        rule = self._settings.get(RULES, group.rule)
        return self._settings.get(WAIT) if rule is None or rule.for_ is None else rule.for_

    # ---- messages

    async def _notify(self, name: str, receiver: Receiver) -> None:
        for listed in [each for each in self._store.statuses() if self._due(name, receiver, each)]:
            alert = self._store.alerts.get(listed.id)  # it may have changed during the last message
            if alert and self._rounds and self._due(name, receiver, status := self._store.status(alert)):
                await self._send(name, receiver, status)

    def _due(self, name: str, receiver: Receiver, alert: AlertStatus) -> bool:
        repeat = 0 if alert.acknowledged_by else self._settings.get(REPEAT)
        return lifecycle.wants(name, receiver, alert) and lifecycle.due(
            alert,
            alert.deliveries.get(name),
            now=datetime.now(UTC),
            interval=math.inf if alert.acknowledged_by else self._settings.get(INTERVAL),
            repeat=lifecycle.REFRESH if receiver.kind == "alertmanager" else repeat,
        )

    async def _send(self, name: str, receiver: Receiver, alert: AlertStatus) -> None:
        key, begun = (
            f"{alert.id} {name}",
            lifecycle.attempt(alert, alert.deliveries.get(name), datetime.now(UTC)),
        )
        with contextlib.suppress(Refused):
            await self._store.deliveries.put({key: begun})
        if self._store.deliveries.get(key) != begun:  # this node stops, or another has taken over
            return
        ended = replace(begun, outcome="sent", failures=0, error=None)
        if error := await self._deliver(name, receiver, alert, repeat=begun.uncertain):
            unsure, failures = begun.uncertain or error.uncertain, begun.failures + 1
            ended = replace(begun, outcome="failed", failures=failures, uncertain=unsure, error=str(error))
        with contextlib.suppress(Refused):
            await self._store.deliveries.put({key: ended})

    async def _beat(self, name: str, receiver: Receiver) -> None:
        if boottime() - self._beats.get(name, -math.inf) >= HEARTBEAT:
            self._beats[name] = boottime()
            await self._deliver(name, receiver, _sample())

    async def _deliver(
        self, name: str, receiver: Receiver, alert: Alert, *, repeat: bool = False
    ) -> Undelivered | None:
        page = self._settings.get(LINK) or self._host.health.meta().http
        try:
            await self._courier.deliver(receiver, Message(alert, name, self._host.mesh_id, page, repeat))
        except Undelivered as error:
            log.warning("an alert was not delivered", receiver=name, error=str(error))
            self._failing[name] = receiver, str(error)
            return error
        self._failing.pop(name, None)
        return None

    # ---- for operators

    @get("/v1/alerts/setup", role="viewer")
    async def read_alert_setup(self) -> AlertSetup:
        """Get the receivers, the rules, and the node that sends the messages."""
        return AlertSetup(
            steward=self._host.core.ownership.members[self.elected()].meta.name,
            receivers={name: receiver.kind for name, receiver in self._settings.all(RECEIVERS).items()},
            rules={name: rule.condition for name, rule in self._settings.all(RULES).items()},
        )

    @post("/v1/alerts/receivers/{name}/test", role="operator", problems=(404,))
    async def test_receiver(self, name: str) -> ReceiverTest:
        """Send a test message to a receiver."""
        try:
            error = await self._host.rpc.call(self.elected(), SendTestAlert(name), timeout=TIMEOUT + 2)
        except NoAnswer as silence:
            error = str(silence)
        return ReceiverTest(receiver=name, node=(await self.read_alert_setup()).steward, error=error)

    @handles
    async def _send_test_alert(self, call: SendTestAlert) -> str | None:
        self._settings.refresh()
        name, receivers = call.name, self._settings.all(RECEIVERS)
        if name not in receivers:
            raise refuse(
                404,
                "not-found",
                f"there is no receiver {name!r}; there are: {', '.join(receivers) or 'none'}",
            )
        error = await self._deliver(name, receivers[name], _sample())
        return None if error is None else str(error)


def _symptom(concern: Concern) -> Symptom:
    text = "; ".join(filter(None, (concern.what, concern.effect, concern.remedy)))[:LONGEST]
    return Symptom(None, "health", concern.id, AlertExample("", text), "critical" if concern.failing else "warning")


def _sample() -> Alert:
    now, text = datetime.now(UTC), "This is a test. Alerts of collect-node reach you."
    return Alert(id="test", tenant=None, rule="test", cause=text, state="firing", since=now, updated_at=now)
