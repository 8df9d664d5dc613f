"""/v1/alerts: current problems. /v1/silences: mute alerts for a while."""

from datetime import UTC, datetime, timedelta
from functools import partial

import msgspec
from aiohttp import web

from collect_node.schema.alerts import (
    Alert,
    AlertSetup,
    AlertStatus,
    NewAlert,
    NewSilence,
    ReceiverTest,
    Silence,
)
from node.api.context import CALLER, record_change
from node.api.request import Nothing, check_parameters, idempotency_key, read_table, tenant_of
from node.api.response import json_answer
from node.api.route import KEY, Parameter, Route, own_tenant, part
from node.problems import refuse
from node.services.alerts.lifecycle import resolved
from node.services.alerts.steward import AlertSteward
from node.services.alerts.store import Acknowledgement, AlertStore
from node.services.alerts.symptoms import id_of

MANUAL = "manual"
MOST = 200
"""Maximum silences per tenant, and maximum manual alerts per tenant. Every member holds all of them."""


async def list_alerts(request: web.Request) -> web.Response:
    """Firing alerts come first. A resolved alert is listed for a day."""
    check_parameters(request, "tenant")
    alerts = part(request, AlertStore).statuses()
    return json_answer([_shown(request, alert) for alert in alerts if _sees(request, alert)])


async def send(request: web.Request) -> web.Response:
    """If an alert with the same text is already firing, only its end and severity change."""
    check_parameters(request)
    body, _ = await read_table(request, NewAlert)
    store, tenant, now = part(request, AlertStore), own_tenant(request) or body.tenant, datetime.now(UTC)
    name, alerts = id_of(tenant, MANUAL, body.text), store.alerts.all()
    known = alerts.get(name)
    if not known and sum((each.tenant, each.rule) == (tenant, MANUAL) for each in alerts.values()) >= MOST:
        raise refuse(
            409, "too-many", f"there are {MOST} manual alerts; each is forgotten a day after it expires"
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
    await store.alerts.put({name: alert}, longer=body.expires)
    return json_answer(_shown(request, store.status(alert)), status=201)


async def acknowledge(request: web.Request) -> web.Response:
    """An acknowledgement lasts at most a week. Receivers are still notified when the alert is resolved."""
    check_parameters(request)
    await read_table(request, Nothing)
    store, alert = part(request, AlertStore), _alert(request, request.match_info["alert"])
    await store.acknowledgements.put({alert.id: Acknowledgement(alert.since, request[CALLER].name)})
    return json_answer(_shown(request, store.status(alert)))


async def resolve(request: web.Request) -> web.Response:
    check_parameters(request)
    await read_table(request, Nothing)
    store, alert = part(request, AlertStore), _alert(request, request.match_info["alert"])
    if alert.rule != MANUAL:
        remedy = f"`collect alert ack {alert.id}` stops its repeats"
        raise refuse(409, "not-manual", f"this alert is resolved when its cause is gone; {remedy}")
    alert = resolved(alert, datetime.now(UTC))
    await store.alerts.put({alert.id: alert})
    return json_answer(_shown(request, store.status(alert)))


async def list_silences(request: web.Request) -> web.Response:
    check_parameters(request, "tenant")
    return json_answer(
        [each for each in part(request, AlertStore).silences_in_force() if _sees(request, each)]
    )


async def silence(request: web.Request) -> web.Response:
    """Without `alert`, `rule`, `tenant` and `tasks` it holds back all alerts."""
    check_parameters(request)
    body, _ = await read_table(request, NewSilence)
    store, tenant = part(request, AlertStore), own_tenant(request) or body.tenant
    if sum(each.tenant == tenant for each in store.silences.all().values()) >= MOST:
        raise refuse(409, "too-many", f"there are {MOST} silences; wait until one expires")
    if body.rule not in (None, *(rules := store.rules())):
        raise refuse(404, "not-found", f"there is no rule {body.rule!r}; there are: {', '.join(rules)}")
    made = Silence(
        id=id_of(tenant, idempotency_key(request)),
        ends_at=datetime.now(UTC) + timedelta(seconds=body.expires),
        by=request[CALLER].name,
        alert=body.alert and _alert(request, body.alert).id,
        rule=body.rule,
        tenant=tenant,
        tasks=body.tasks,
        reason=body.reason,
    )
    await store.silences.put({made.id: made}, longer=body.expires + 1)
    record_change(request, None, made)
    return json_answer(made, status=201)


async def unsilence(request: web.Request) -> web.Response:
    check_parameters(request)
    store, name = part(request, AlertStore), request.match_info["silence"]
    found = store.silences.get(name)
    if found is None or not _sees(request, found):
        raise refuse(404, "not-found", f"there is no silence {name!r}; `collect alert silences` lists them")
    ended = msgspec.structs.replace(found, ends_at=datetime.now(UTC))
    await store.silences.put({name: ended})
    return json_answer(ended)


async def setup(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(part(request, AlertSteward).setup())


async def try_receiver(request: web.Request) -> web.Response:
    check_parameters(request)
    await read_table(request, Nothing)
    return json_answer(await part(request, AlertSteward).test(request.match_info["name"]))


def _sees(request: web.Request, thing: Alert | Silence) -> bool:
    return tenant_of(request) in (None, thing.tenant)


def _shown(request: web.Request, alert: AlertStatus) -> AlertStatus:
    """Receivers belong to the mesh, so a tenant learns nothing of them."""
    return msgspec.structs.replace(alert, deliveries={}) if own_tenant(request) else alert


def _alert(request: web.Request, name: str) -> Alert:
    found = part(request, AlertStore).alerts.get(name)
    if found is None or not _sees(request, found):
        raise refuse(404, "not-found", f"there is no alert {name!r}; `collect alert list` shows their ids")
    return found


OF_TENANT = (Parameter("tenant", "Only those of this tenant."),)
_read = partial(Route, method="GET", tag="alerts", role="viewer", scope="tenant")
_change = partial(Route, method="POST", tag="alerts", role="operator", scope="tenant")
_action = partial(_change, body=Nothing, body_required=False)

ROUTES = (
    _read(
        path="/v1/alerts",
        handler=list_alerts,
        name="list_alerts",
        about="The alerts, one for each cause.",
        parameters=OF_TENANT,
        answers={200: list[AlertStatus]},
    ),
    _change(
        path="/v1/alerts",
        handler=send,
        name="send_alert",
        about="Raise an alert of your own.",
        body=NewAlert,
        answers={201: AlertStatus},
        problems=(409, 422, 503),
    ),
    _action(
        path="/v1/alerts/{alert}/acknowledge",
        handler=acknowledge,
        name="acknowledge_alert",
        about="Stop the repeats of an alert.",
        answers={200: AlertStatus},
        problems=(404, 422, 503),
    ),
    _action(
        path="/v1/alerts/{alert}/resolve",
        handler=resolve,
        name="resolve_alert",
        about="End a manual alert.",
        answers={200: AlertStatus},
        problems=(404, 409, 422, 503),
    ),
    _read(
        path="/v1/alerts/setup",
        handler=setup,
        name="read_alert_setup",
        about="The receivers, the rules, and the node that sends.",
        scope="mesh",
        answers={200: AlertSetup},
    ),
    _action(
        path="/v1/alerts/receivers/{name}/test",
        handler=try_receiver,
        name="test_receiver",
        about="Send a test message to a receiver.",
        scope="mesh",
        answers={200: ReceiverTest},
        problems=(404, 422),
    ),
    _read(
        path="/v1/silences",
        handler=list_silences,
        name="list_silences",
        about="The silences that are in force.",
        parameters=OF_TENANT,
        answers={200: list[Silence]},
    ),
    _change(
        path="/v1/silences",
        handler=silence,
        name="create_silence",
        about="Hold back messages for a while.",
        parameters=(KEY,),
        body=NewSilence,
        answers={201: Silence},
        problems=(404, 409, 422, 503),
    ),
    _change(
        method="DELETE",
        path="/v1/silences/{silence}",
        handler=unsilence,
        name="end_silence",
        about="End a silence now.",
        answers={200: Silence},
        problems=(404, 503),
    ),
)
