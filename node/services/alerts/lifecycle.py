"""Decides when an alert fires, when it is resolved, and when a receiver gets a message about it.

    pending -> firing -> resolved

A pending alert whose cause goes away is dropped without a message. A firing one is marked as resolving first:
receivers are told only when the cause stays away, but the health of the mesh recovers at once.

The alert about an unreachable region is the record of a partition. So it begins when the region was lost, and ends when
the region answered again, not when the alert was resolved. Each side has an alert about the other, and both are kept.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from datetime import datetime

from msgspec.structs import asdict, replace

from collect_node.schema.alerts import Alert, AlertDelivery, AlertGroup, AlertStatus
from collect_node.schema.cluster import CONFLICTS
from node.base.calls import REGION_CONCERN_PREFIX
from node.services.alerts.settings import Receiver
from node.services.alerts.symptoms import hash_to_id, merge_symptom_groups

MAX_CAUSES = 10
"""Maximum alerts per tenant and rule. Further causes share one alert."""
OTHER_CAUSES = "other causes"
REFRESH_INTERVAL = 300.0
"""Seconds after which the examples of an alert are refreshed, and it is resent to an Alertmanager."""
MAX_RETRY_DELAY = 300.0
FAILURES_BEFORE_FALLBACK = 3


def limit_causes(groups: Iterable[AlertGroup], known: Collection[str]) -> dict[str, AlertGroup]:
    """Limit the groups to `MAX_CAUSES` causes per tenant and rule. Groups in `known` keep their place."""
    cause_counts: Counter[tuple[str | None, str]] = Counter()
    result = []
    for group in sorted(groups, key=lambda group: (group.id not in known, -group.count, group.id)):
        cause_counts[group.tenant, group.rule] += 1
        fits = cause_counts[group.tenant, group.rule] <= MAX_CAUSES
        result.append(
            group if fits else replace(group, id=hash_to_id(group.tenant, group.rule, OTHER_CAUSES), cause=OTHER_CAUSES)
        )
    return merge_symptom_groups(result)


def is_alert_shrinking(alert: Alert, group: AlertGroup | None) -> bool:
    """Check whether nodes report fewer tasks than a firing alert has. A new silence counts at once."""
    return alert.state == "firing" and (group is None or (group.count < alert.count and group.muted <= alert.muted))


def is_about_region(group: AlertGroup) -> bool:
    return group.rule == "health" and group.cause.startswith(REGION_CONCERN_PREFIX)


def update_active_alert(
    alert: Alert | None, group: AlertGroup, *, now: datetime, wait: float, began: datetime | None = None
) -> Alert:
    """Return the next state of an alert whose cause persists. `began`: when the cause arose, if that is known."""
    since = (began or now) if alert is None or alert.state == "resolved" else alert.since
    fires = (alert and alert.state == "firing") or (now - since).total_seconds() >= wait
    after = Alert(**asdict(group), state="firing" if fires else "pending", since=since, updated_at=now)
    if alert is None or (now - alert.updated_at).total_seconds() >= REFRESH_INTERVAL:
        return after

    # Most examples contain a time that changes in every round. The examples of the following alerts, and places, must
    # be current.
    has_stable_examples = (
        group.rule in ("dead_letters", "targets") or group.cause == CONFLICTS or is_about_region(group)
    )
    compares_examples = has_stable_examples or _list_places(alert) != _list_places(group)
    examples = alert.examples if compares_examples else group.examples
    is_unchanged = replace(alert, updated_at=now, examples=examples) == after
    return alert if is_unchanged else after


def _list_places(group: AlertGroup) -> list[str]:
    """List the sites and the hosts that the examples name."""
    sites = [example.site for example in group.examples if example.site]
    return sites + sorted({example.fault.host for example in group.examples if example.fault})


def update_absent_alert(alert: Alert, *, now: datetime, settled: bool, complete: bool) -> Alert | None:
    """Return the next state of an alert whose cause no node sees.

    `settled`: it has been gone long enough. `complete`: the reports of the nodes cover all tasks.
    """
    if alert.state == "pending":
        return None
    has_ended = settled if alert.ends_at is None else now >= alert.ends_at
    if alert.state == "firing" and has_ended:
        resolved = mark_alert_resolved(alert, now)
        return replace(resolved, ends_at=alert.updated_at) if alert.resolving and is_about_region(alert) else resolved
    if is_about_region(alert) and alert.state == "firing" and not alert.resolving:
        return replace(alert, resolving=True, updated_at=now)  # the steward itself sees that the region answers
    return replace(alert, resolving=True) if complete and alert.ends_at is None else alert


def mark_alert_resolved(alert: Alert, now: datetime) -> Alert:
    return replace(alert, state="resolved", updated_at=now, ends_at=now, resolving=False)


def should_receive_alert(receiver_name: str, receiver: Receiver, alert: AlertStatus) -> bool:
    if receiver.kind == "heartbeat" or receiver.tenant not in (None, alert.tenant):
        return False
    if receiver.fallback_for is not None and receiver_name not in alert.deliveries:
        first = alert.deliveries.get(receiver.fallback_for)
        if first is None or first.failures < FAILURES_BEFORE_FALLBACK:
            return False
    return receiver.severity in ("warning", alert.severity)


def is_message_due(
    alert: AlertStatus, last: AlertDelivery | None, *, now: datetime, interval: float, repeat: float
) -> bool:
    """Check whether a receiver needs a message now. `repeat`: 0 for never."""
    if alert.silenced or alert.state == "pending":
        return False
    if last is None:
        return alert.state == "firing"
    age = (now - last.at).total_seconds()
    if last.outcome == "failed":
        return age >= min(MAX_RETRY_DELAY, 2.0 ** min(last.failures, 10))
    if last.outcome == "sending" or last.state != alert.state:
        return True
    grown = alert.count - alert.muted > last.count and age >= interval
    return alert.state == "firing" and (grown or 0 < repeat <= age)


def begin_delivery(alert: Alert, last: AlertDelivery | None, now: datetime) -> AlertDelivery:
    """Build the record of a delivery that begins now."""
    delivery = AlertDelivery(since=alert.since, state=alert.state, count=alert.count - alert.muted, at=now)
    if last is None or last.outcome == "sent":
        return delivery
    return replace(
        delivery,
        failures=last.failures,
        uncertain=last.state == alert.state and (last.uncertain or last.outcome == "sending"),
        error=last.error,
    )
