"""Gathers the symptoms of all nodes into alerts, and sends the messages. Only one member does that at a time."""

import asyncio
import contextlib
import math
from collections.abc import Iterator
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from collect_node.schema.alerts import Alert, AlertExample, AlertGroup, AlertSetup, AlertStatus, ReceiverTest
from collect_node.schema.cluster import Concern
from gossip.identity import NodeId
from node.api.route import get, post
from node.base.calls import Call, ListConcerns, ReadConflictConcern, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused, build_not_found
from node.base.site_calls import ListSites
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.alerts import lifecycle
from node.services.alerts.delivery import TIMEOUT, AlertSender, DeliveryError
from node.services.alerts.messages import AlertMessage, summarize_alert
from node.services.alerts.settings import INTERVAL, LINK, RECEIVERS, REPEAT, RESOLVE_AFTER, RULES, WAIT, Receiver
from node.services.alerts.sites import find_site_symptoms
from node.services.alerts.store import AlertStore
from node.services.alerts.symptoms import MAX_TEXT_LENGTH, Symptom, group_symptoms, merge_symptom_groups

log = get_logger(__name__)

HEARTBEAT_INTERVAL = 60.0
WARMUP_ROUNDS = 3
"""Rounds that a new steward waits while it learns what its predecessor has sent."""


class ListAlertGroups(Call[list[AlertGroup] | None], name="alert-findings"):
    """The alert steward -> all nodes: list the groups of the last scan. The answer is None before the first scan."""


class Accepted(Struct):
    """A receiver has accepted a message. `answer` is the beginning of its response, and may be empty."""

    answer: str


class SendTestAlert(Call[Accepted | str | None], name="alert-test"):
    """Any node -> the alert steward: send a test message to the receiver `name`. A text in the answer is the error.

    After a success, the answer is `Accepted`, or None if the caller or the steward does not know `wants_answer` yet.
    """

    name: str
    wants_answer: bool = False


class AlertSteward:
    tag = "alerts"

    def __init__(self, host: ServiceHost, store: AlertStore) -> None:
        self._host = host
        self._store = store
        self._settings = host.settings
        self._sender = AlertSender(host.secrets, host.rules)
        self._rounds = 0
        self._answers: dict[NodeId, list[AlertGroup]] = {}
        self._smaller_since: dict[str, float] = {}
        self._last_heartbeats: dict[str, float] = {}
        self._failing: dict[str, tuple[Receiver, str]] = {}
        self.sending: dict[str, asyncio.Task[None]] = {}
        """By receiver, so that a slow receiver delays no other."""

    def elect_node(self) -> NodeId:
        """Choose the live member that has the most of the receivers' secrets. The lowest id breaks ties."""
        core = self._host.core
        needed = {name for receiver in self._settings.get_all_values(RECEIVERS).values() for name in receiver.secrets}

        def rank_node(node: NodeId) -> tuple[int, NodeId]:
            info = self._host.node_info.get(node)
            return len(needed.difference(info.secrets if info else ())), node

        return min(core.ownership.get_live_nodes() | {core.me}, key=rank_node)

    async def run_round(self) -> None:
        self._rounds = self._rounds + 1 if self.elect_node() == self._host.core.me else 0
        if self._rounds < WARMUP_ROUNDS:
            self._answers = {}
            self._smaller_since = {}
            return
        await self._update_alerts()
        for name, receiver in self._settings.get_all_values(RECEIVERS).items():
            if name not in self.sending or self.sending[name].done():
                serve = self._send_heartbeat if receiver.kind == "heartbeat" else self._notify_receiver
                self.sending[name] = asyncio.create_task(serve(name, receiver))

    def list_warnings(self) -> Iterator[str]:
        for name, (receiver, reason) in self._failing.items():
            if self._rounds and receiver == self._settings.get(RECEIVERS, name):
                yield f"alerts do not reach the receiver {name}: {reason}; try `collect alert test {name}`"

    # ---- alerts

    async def _gather_symptom_groups(self, concerns: list[Concern]) -> tuple[dict[str, AlertGroup], bool]:
        """Return the groups of the mesh, and whether they cover all tasks. A silent node's last response counts."""
        answers = await self._host.ask_live_nodes(ListAlertGroups())
        fresh = {node: groups for node, groups in answers.items() if groups is not None}
        self._answers = {node: fresh.get(node, self._answers.get(node, [])) for node in answers}
        sites = find_site_symptoms(await self._host.rpc.call_local(ListSites()))
        parts = [
            group_symptoms(map(_concern_to_symptom, concerns), ()),
            group_symptoms(sites, self._store.list_active_silences()),
            *self._answers.values(),
        ]
        complete = len(fresh) == len(answers) and not any(concern.failing for concern in concerns)
        return merge_symptom_groups(group for part in parts for group in part), complete

    async def _update_alerts(self) -> None:
        """Move each alert to its next state by the groups that the nodes report, and share those that change."""
        concerns = await self._host.rpc.call_local(ListConcerns())
        if conflicts := await self._host.rpc.call_local(ReadConflictConcern()):
            concerns = [*concerns, conflicts]
        began = {concern.id: datetime.fromisoformat(concern.since) for concern in concerns if concern.since}
        groups, complete = await self._gather_symptom_groups(concerns)
        before = self._store.alerts.get_all_values()
        now = datetime.now(UTC)
        groups = lifecycle.limit_causes(groups.values(), self._store.list_open_ids())

        # While tasks move to another node, no node reports them. So an alert shrinks as slowly as it resolves.
        smaller = [name for name, alert in before.items() if lifecycle.is_alert_shrinking(alert, groups.get(name))]
        known = self._smaller_since if complete else {}
        self._smaller_since = {name: known.get(name, read_boottime()) for name in smaller}
        limit = read_boottime() - self._settings.get(RESOLVE_AFTER) if complete else -math.inf
        lingering = {name for name, since in self._smaller_since.items() if since > limit}

        after: dict[str, Alert | None] = {
            name: lifecycle.update_active_alert(
                before.get(name), group, now=now, wait=self._get_wait_seconds(group), began=began.get(group.cause)
            )
            for name, group in groups.items()
            if name not in lingering
        }
        for name in before.keys() - groups.keys():
            after[name] = lifecycle.update_absent_alert(
                before[name], now=now, settled=name not in lingering, complete=complete
            )

        changes = {name: alert for name, alert in after.items() if alert != before.get(name)}
        for name, alert in changes.items():
            earlier_state = before[name].state if name in before else ""
            if alert and alert.state not in ("pending", earlier_state):
                log.info("alert", id=name, state=alert.state, summary=summarize_alert(alert))
        with contextlib.suppress(Refused):  # a full disk must not stop alerts; the members have them
            await self._store.alerts.put(changes)

    def _get_wait_seconds(self, group: AlertGroup) -> float:
        rule = self._settings.get(RULES, group.rule)
        return self._settings.get(WAIT) if rule is None or rule.for_ is None else rule.for_

    # ---- messages

    async def _notify_receiver(self, name: str, receiver: Receiver) -> None:
        for listed in [alert for alert in self._store.list_statuses() if self._is_message_due(name, receiver, alert)]:
            alert = self._store.alerts.get(listed.id)  # it may have changed during the last message
            if not (alert and self._rounds):  # it is gone, or this node is no longer the steward
                continue
            status = self._store.build_status(alert)
            if self._is_message_due(name, receiver, status):
                await self._send_and_record_alert(name, receiver, status)

    def _is_message_due(self, receiver_name: str, receiver: Receiver, alert: AlertStatus) -> bool:
        repeat = 0 if alert.acknowledged_by else self._settings.get(REPEAT)
        return lifecycle.should_receive_alert(receiver_name, receiver, alert) and lifecycle.is_message_due(
            alert,
            alert.deliveries.get(receiver_name),
            now=datetime.now(UTC),
            interval=math.inf if alert.acknowledged_by else self._settings.get(INTERVAL),
            repeat=lifecycle.REFRESH_INTERVAL if receiver.kind == "alertmanager" else repeat,
        )

    async def _send_and_record_alert(self, receiver_name: str, receiver: Receiver, alert: AlertStatus) -> None:
        key = f"{alert.id} {receiver_name}"
        begun = lifecycle.begin_delivery(alert, alert.deliveries.get(receiver_name), datetime.now(UTC))
        with contextlib.suppress(Refused):
            await self._store.deliveries.put({key: begun})
        if self._store.deliveries.get(key) != begun:  # this node stops, or another has taken over
            return
        ended = replace(begun, outcome="sent", failures=0, error=None)
        result = await self._try_deliver_alert(receiver_name, receiver, alert, repeat=begun.uncertain)
        if isinstance(result, DeliveryError):
            unsure = begun.uncertain or result.uncertain
            ended = replace(begun, outcome="failed", failures=begun.failures + 1, uncertain=unsure, error=str(result))
        with contextlib.suppress(Refused):
            await self._store.deliveries.put({key: ended})

    async def _send_heartbeat(self, name: str, receiver: Receiver) -> None:
        if read_boottime() - self._last_heartbeats.get(name, -math.inf) >= HEARTBEAT_INTERVAL:
            self._last_heartbeats[name] = read_boottime()
            await self._try_deliver_alert(name, receiver, _build_test_alert())

    async def _try_deliver_alert(
        self, receiver_name: str, receiver: Receiver, alert: Alert, *, repeat: bool = False
    ) -> Accepted | DeliveryError:
        page = self._settings.get(LINK) or self._host.health.build_gossip_meta().http
        try:
            answer = await self._sender.deliver_message(
                receiver, AlertMessage(alert, receiver_name, self._host.mesh_id, page, repeat)
            )
        except DeliveryError as error:
            log.warning("an alert was not delivered", receiver=receiver_name, error=str(error))
            self._failing[receiver_name] = receiver, str(error)
            return error
        self._failing.pop(receiver_name, None)
        return Accepted(answer)

    # ---- for operators

    @get("/v1/alerts/setup", role="viewer")
    async def read_alert_setup(self) -> AlertSetup:
        """Get the receivers, the rules, and the node that sends the messages."""
        return AlertSetup(
            steward=self._host.core.ownership.members[self.elect_node()].meta.name,
            receivers={name: receiver.kind for name, receiver in self._settings.get_all_values(RECEIVERS).items()},
            rules={name: rule.condition for name, rule in self._settings.get_all_values(RULES).items()},
        )

    @post("/v1/alerts/receivers/{name}/test", role="operator", problems=(404,), destroys=False)
    async def test_receiver(self, name: str) -> ReceiverTest:
        """Send a test message to a receiver."""
        call = SendTestAlert(name, wants_answer=True)
        try:
            result = await self._host.rpc.call_node(self.elect_node(), call, timeout=TIMEOUT + 2)
        except NoAnswer as silence:
            result = str(silence)

        node = (await self.read_alert_setup()).steward
        if isinstance(result, Accepted):
            return ReceiverTest(receiver=name, node=node, error=None, answer=result.answer)
        return ReceiverTest(receiver=name, node=node, error=result)

    @handles
    async def _send_test_alert(self, call: SendTestAlert) -> Accepted | str | None:
        self._settings.refresh()
        name = call.name
        receivers = self._settings.get_all_values(RECEIVERS)
        if name not in receivers:
            raise build_not_found(f"there is no receiver {name!r}; there are: {', '.join(receivers) or 'none'}")
        result = await self._try_deliver_alert(name, receivers[name], _build_test_alert())
        if isinstance(result, DeliveryError):
            return str(result)
        return result if call.wants_answer else None


def _concern_to_symptom(concern: Concern) -> Symptom:
    text = "; ".join(filter(None, (concern.what, concern.effect, concern.remedy)))[:MAX_TEXT_LENGTH]
    return Symptom(None, "health", concern.id, AlertExample("", text), "critical" if concern.failing else "warning")


def _build_test_alert() -> Alert:
    now = datetime.now(UTC)
    text = "This is a test. Alerts of collect-node reach you."
    return Alert(id="test", tenant=None, rule="test", cause=text, state="firing", since=now, updated_at=now)
