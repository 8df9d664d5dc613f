"""The commands for alerts: list, raise, acknowledge and silence them, and test a receiver."""

from datetime import datetime
from typing import Annotated, Any

import msgspec
from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node._plugin.faults import name_host
from collect_node.schema.alerts import AlertStatus, Severity, Silence
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh
from node.commands.terminal.failures import CommandError, UsageError, sanitize_text
from node.commands.terminal.output import format_pairs, print_item, print_items

Id = Annotated[str, Parameter(name="id", help="The alert; `collect alert list` shows the ids.")]
For = Annotated[str, Parameter(name="--for", help='How long, such as "2h".')]


def list_alerts(*, resolved: Flag = False, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the open alerts, one for each cause.

    For example:

        collect alert list

    Args:
        resolved: Also list the alerts that were resolved in the last day.
    """
    alerts = [alert for alert in call_mesh(endpoint, AsyncClient.list_alerts) if resolved or alert.state != "resolved"]
    print_items(alerts, _build_alert_row, output)


def show_alert(alert: Id, /, *, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Show an alert with its first tasks, and the delivery status of its messages.

    For example:

        collect alert show 3f2a9c01b7de
    """
    status = {status.id: status for status in call_mesh(endpoint, AsyncClient.list_alerts)}.get(alert)
    if status is None:
        raise CommandError(f"there is no alert {alert!r}; `collect alert list` shows their ids")
    sent = {
        f"to {name}": f"{last.outcome} {last.error or _format_time(last.at)}"
        for name, last in status.deliveries.items()
    }
    print(format_pairs(_build_alert_row(status) | sent))
    for example in status.examples:
        print(sanitize_text(f"  {example.name or 'mesh'}: {name_host(example.text, example.fault)}"))


def send_alert(
    text: str,
    /,
    *,
    severity: Severity = "warning",
    tenant: str | None = None,
    lasts: For = "1h",
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Raise an alert of your own. It is resolved when it expires.

    For example:

        collect alert send "The supplier's prices are wrong" --severity critical

    Args:
        text: What the receivers read.
        severity: A receiver may take only critical alerts.
        tenant: The tenant that it is about. By default the whole mesh.
    """
    alert = call_mesh(endpoint, lambda client: client.send_alert(text, severity=severity, tenant=tenant, expires=lasts))
    print_item(alert, _build_alert_row, output)


def acknowledge_alert(alert: Id, /, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Acknowledge an alert. It is no longer repeated, but receivers are notified when it is resolved.

    For example:

        collect alert ack 3f2a9c01b7de
    """
    print_item(call_mesh(endpoint, lambda client: client.acknowledge_alert(alert)), _build_alert_row, output)


def resolve_alert(alert: Id, /, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """End an alert that was raised with `collect alert send`.

    For example:

        collect alert resolve 3f2a9c01b7de
    """
    print_item(call_mesh(endpoint, lambda client: client.resolve_alert(alert)), _build_alert_row, output)


def mark_run_normal(
    task: str,
    /,
    *,
    run: str | None = None,
    undo: Flag = False,
    tenant: str | None = None,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Say that an unusual run was normal. Its alert ends, and runs like it raise none.

    For example:

        collect alert normal orders

    Args:
        task: Its name or id.
        run: The id of the run. By default the last unusual run.
        undo: Mark the run as unusual again.
        tenant: The tenant of the task.
    """
    call_mesh(endpoint, lambda client: client.mark_run_normal(task, run=run, undo=undo, tenant=tenant))
    print(sanitize_text(f"the run of {task} counts as {'unusual again' if undo else 'normal'}"))


def create_silence(
    alert: Id | None = None,
    /,
    *,
    lasts: For,
    rule: str | None = None,
    tasks: str | None = None,
    tenant: str | None = None,
    everything: Annotated[Flag, Parameter(name="--all")] = False,
    reason: str | None = None,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Send no messages about the matching alerts for a while.

    For example:

        collect alert silence --tasks 'shop-*' --for 2h --reason "the shop is moving"

    Args:
        rule: Only this rule: failed, quarantined, blocked, stalled, outage, dead_letters, late, anomaly, health,
            plugin, manual, site_offline or another rule for sites, or a rule of your own.
        tasks: Only tasks or sites with this name; * stands for any text. Separate several by commas.
        tenant: Only this tenant.
        everything: All alerts.
        reason: Why, for your colleagues.
    """
    matchers = {"alert": alert, "rule": rule, "tasks": tasks, "tenant": tenant}
    if not (everything or any(matchers.values())):
        raise UsageError("say what to silence: the id of an alert, --rule, --tasks, --tenant, or --all")
    created = call_mesh(endpoint, lambda client: client.create_silence(lasts, reason=reason, **matchers))
    print_item(created, _build_silence_row, output)


def list_silences(*, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """List the silences that are in force.

    For example:

        collect alert silences
    """
    print_items(call_mesh(endpoint, AsyncClient.list_silences), _build_silence_row, output)


def end_silence(
    name: Annotated[str, Parameter(name="id", help="The silence; `collect alert silences` shows the ids.")],
    /,
    *,
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """End a silence now.

    For example:

        collect alert unsilence 81c0d2e95a47
    """
    ended = call_mesh(endpoint, lambda client: client.end_silence(name))
    print(f"the silence {ended.id} has ended")


def try_receiver(receiver: str, /, *, endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Send a test message to a receiver, from the node that sends the alerts.

    For example:

        collect alert test ops

    Args:
        receiver: The NAME in the setting alerts.receivers.NAME.
    """
    result = call_mesh(endpoint, lambda client: client.test_receiver(receiver))
    if result.error:
        raise CommandError(sanitize_text(f"node {result.node} could not send to {receiver}: {result.error}"))
    print(sanitize_text(f"{receiver} took a test message from node {result.node}"))
    if result.answer:
        print(sanitize_text(f"It answered: {result.answer}"))


def _build_alert_row(alert: AlertStatus) -> dict[str, Any]:
    remarks = (
        "silenced" if alert.silenced else "",
        alert.acknowledged_by and f"acknowledged by {alert.acknowledged_by}",
    )
    return {
        "id": alert.id,
        "state": "resolving" if alert.resolving else alert.state,
        "severity": alert.severity,
        "rule": alert.rule,
        "tenant": alert.tenant,
        "since": _format_time(alert.since),
        "until": _format_time(alert.ends_at) if alert.ends_at and alert.state == "resolved" else None,
        "note": ", ".join(filter(None, remarks)) or None,
        "summary": alert.summary,
    }


def _build_silence_row(entry: Silence) -> dict[str, Any]:
    return msgspec.structs.asdict(entry) | {"ends_at": _format_time(entry.ends_at)}


def _format_time(instant: datetime) -> str:
    return f"{instant:%Y-%m-%dT%H:%M:%SZ}"
