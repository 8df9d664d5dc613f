"""/v1/alerts: current problems. /v1/silences: mute alerts for a while."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec
from aiohttp import web

from collect_node.schema.alerts import Alert, AlertStatus, NewAlert, NewSilence, Silence
from node.api.context import Caller, record_change
from node.api.request import IdempotencyKey, TenantFilter
from node.api.route import delete, get, post
from node.base.problems import build_not_found, build_refusal
from node.services.alerts.lifecycle import mark_alert_resolved
from node.services.alerts.store import Acknowledgement, AlertStore
from node.services.alerts.symptoms import hash_to_id, split_patterns
from node.spec.model import SpecContext
from node.spec.problems import SpecProblems
from node.spec.upgrade_gates import require_protocol

MANUAL = "manual"
MAX_PER_TENANT = 200
"""Maximum silences per tenant, and maximum manual alerts per tenant. Every member holds all of them."""


@dataclass(eq=False, repr=False)
class AlertRoutes:
    tag = "alerts"

    store: AlertStore
    build_spec_context: Callable[[], SpecContext]

    @get("/v1/alerts", role="viewer", scope="tenant")
    async def list_alerts(self, caller: Caller, tenant: TenantFilter) -> list[AlertStatus]:
        """List the alerts, one for each cause. Firing alerts come first. A resolved alert is listed for a day."""
        alerts = self.store.list_statuses()
        return [_redact_status(alert, caller) for alert in alerts if tenant in (None, alert.tenant)]

    @post("/v1/alerts", role="operator", scope="tenant", status=201, problems=(409, 503), destroys=False)
    async def send_alert(self, body: NewAlert, caller: Caller) -> AlertStatus:
        """Raise an alert of your own.

        If an alert with the same text is already firing, only its end and severity change.
        """
        tenant = caller.tenant or body.tenant
        now = datetime.now(UTC)
        name = hash_to_id(tenant, MANUAL, body.text)
        alerts = self.store.alerts.get_all_values()
        known = alerts.get(name)
        count = sum((alert.tenant, alert.rule) == (tenant, MANUAL) for alert in alerts.values())
        if not known and count >= MAX_PER_TENANT:
            raise build_refusal(
                409, "too-many", f"there are {MAX_PER_TENANT} manual alerts; each is forgotten a day after it expires"
            )

        alert = Alert(
            id=name,
            tenant=tenant,
            rule=MANUAL,
            cause=body.text,
            severity=body.severity,
            state="firing",
            since=known.since if known and known.state == "firing" else now,
            updated_at=now,
            ends_at=now + timedelta(seconds=body.expires),
        )
        await self.store.alerts.put({name: alert}, longer=body.expires)
        return _redact_status(self.store.build_status(alert), caller)

    @post("/v1/alerts/{alert}/acknowledge", role="operator", scope="tenant", problems=(404, 503), destroys=False)
    async def acknowledge_alert(self, alert: str, caller: Caller) -> AlertStatus:
        """Stop the repeats of an alert.

        An acknowledgement lasts at most a week. Receivers are still notified when the alert is resolved.
        """
        current = self._find_alert(alert, caller)
        await self.store.acknowledgements.put({current.id: Acknowledgement(current.since, caller.name)})
        return _redact_status(self.store.build_status(current), caller)

    @post("/v1/alerts/{alert}/resolve", role="operator", scope="tenant", problems=(404, 409, 503), destroys=False)
    async def resolve_alert(self, alert: str, caller: Caller) -> AlertStatus:
        """End a manual alert."""
        current = self._find_alert(alert, caller)
        if current.rule != MANUAL:
            raise build_refusal(
                409,
                "not-manual",
                f"this alert is resolved when its cause is gone; `collect alert ack {current.id}` stops its repeats",
            )
        ended = mark_alert_resolved(current, datetime.now(UTC))
        await self.store.alerts.put({ended.id: ended})
        return _redact_status(self.store.build_status(ended), caller)

    @get("/v1/silences", role="viewer", scope="tenant")
    async def list_silences(self, tenant: TenantFilter) -> list[Silence]:
        """List the silences that are in force."""
        return [silence for silence in self.store.list_active_silences() if tenant in (None, silence.tenant)]

    @post(
        "/v1/silences",
        role="operator",
        scope="tenant",
        status=201,
        body_required=True,
        problems=(404, 409, 503),
        destroys=False,
    )
    async def create_silence(
        self, body: NewSilence, caller: Caller, key: IdempotencyKey, request: web.Request
    ) -> Silence:
        """Hold back messages for a while. Without `alert`, `rule`, `tenant` and `tasks`, this applies to all alerts."""
        tenant = caller.tenant or body.tenant
        if sum(silence.tenant == tenant for silence in self.store.silences.get_all_values().values()) >= MAX_PER_TENANT:
            raise build_refusal(409, "too-many", f"there are {MAX_PER_TENANT} silences; wait until one expires")
        rules = self.store.list_rules()
        if body.rule is not None and body.rule not in rules:
            raise build_not_found(f"there is no rule {body.rule!r}; there are: {', '.join(rules)}")

        silence = Silence(
            id=hash_to_id(tenant, key),
            ends_at=datetime.now(UTC) + timedelta(seconds=body.expires),
            by=caller.name,
            alert=body.alert and self._find_alert(body.alert, caller).id,
            rule=body.rule,
            tenant=tenant,
            tasks=body.tasks and self._normalize_patterns(body.tasks),
            reason=body.reason,
        )
        await self.store.silences.put({silence.id: silence}, longer=body.expires + 1)
        record_change(request, None, silence)
        return silence

    def _normalize_patterns(self, text: str) -> str:
        """Remove the spaces around names. Raises Refused 422 if there is none, or if a member cannot read a list."""
        patterns = split_patterns(text)
        problems = SpecProblems()
        if not patterns:
            problems.add(
                "/tasks", "names no task or site", value=text, remedy="give a name, or a pattern such as shop-*"
            )
        if len(patterns) > 1:
            require_protocol(10, "/tasks", self.build_spec_context(), problems, subject="a list of names")
        problems.refuse_if_invalid("the silence")
        return ", ".join(patterns)

    @delete("/v1/silences/{silence}", role="operator", scope="tenant", problems=(404, 503), destroys=False)
    async def end_silence(self, silence: str, caller: Caller) -> Silence:
        """End a silence now."""
        current = self.store.silences.get(silence)
        if current is None or caller.tenant not in (None, current.tenant):
            raise build_not_found(f"there is no silence {silence!r}; `collect alert silences` lists them")
        ended = msgspec.structs.replace(current, ends_at=datetime.now(UTC))
        await self.store.silences.put({silence: ended})
        return ended

    def _find_alert(self, name: str, caller: Caller) -> Alert:
        alert = self.store.alerts.get(name)
        if alert is None or caller.tenant not in (None, alert.tenant):
            raise build_not_found(f"there is no alert {name!r}; `collect alert list` shows their ids")
        return alert


def _redact_status(alert: AlertStatus, caller: Caller) -> AlertStatus:
    """Hide the deliveries from a tenant, because receivers belong to the mesh."""
    return msgspec.structs.replace(alert, deliveries={}) if caller.tenant else alert
