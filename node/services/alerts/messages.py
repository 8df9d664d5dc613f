"""Puts an alert in words, and into the formats of Prometheus Alertmanager."""

from datetime import datetime, timedelta
from typing import Any, NamedTuple

from collect_node._plugin.faults import name_host, name_hosts, split_remedy
from collect_node.plurals import format_count
from collect_node.schema.alerts import Alert, AlertGroup
from collect_node.schema.cluster import Concern
from collect_node.schema.tasks import QUARANTINED
from node.base.error_summary import ELISION, OUTPUT_SEPARATOR, describe_similar_errors
from node.core.task_view import format_timestamp
from node.services.alerts.lifecycle import OTHER_CAUSES, REFRESH_INTERVAL
from node.services.alerts.outages import SOME_SOURCES
from node.services.alerts.symptoms import hash_to_id

NO_END = "0001-01-01T00:00:00Z"
REPEAT_NOTE = "may be a repeat"


def summarize_alert(alert: AlertGroup) -> str:
    """Summarize an alert in one line, such as "17 tasks: records below normal"."""
    if not alert.examples:
        return alert.cause
    first = alert.examples[0]
    count = alert.count - alert.muted or alert.count  # if all are muted, all count
    if not first.name:  # it concerns the whole mesh
        return split_remedy(first.text, first.fault)[0]
    if alert.rule == "host":
        tasks = f"task {first.name}" if count == 1 else f"{count:,} tasks, such as {first.name}"
        return f"{alert.cause} ({tasks}): {split_remedy(first.text, first.fault)[0]}"
    if alert.rule == "outage":
        because = "for example because" if alert.cause in (SOME_SOURCES, OTHER_CAUSES) else "because"
        return (
            f"{format_count(count, 'task waits', 'tasks wait')}, {because} {split_remedy(first.text, first.fault)[0]}"
        )
    noun = "tasks" if first.task else "nodes"
    who = first.name if count == 1 else f"{count:,} {noun}"
    if first.site:
        return f"site {who}: {alert.cause}" if count == 1 else f"{count:,} sites: {alert.cause}"

    # The text of an example says more than the cause, but it stands for all only if they are alike.
    alike = alert.cause != OTHER_CAUSES and len({example.text for example in alert.examples}) == 1
    quotable = alert.rule in ("failed", "blocked", "stalled", "dead_letters", "health", "plugin")
    what = alert.cause
    if alike and quotable:
        what = split_remedy(first.text, first.fault)[0].partition(OUTPUT_SEPARATOR)[0]
    elif ELISION in alert.cause:
        what = describe_similar_errors(example.text for example in alert.examples)

    if alert.rule != "plugin":  # that is mostly about the data, so only its examples name the host
        what = name_hosts(what, (example.fault.host for example in alert.examples if example.fault))
    if alert.rule != "failed":
        return f"{who}: {what}"
    is_partial = sum(example.partial for example in alert.examples) == count
    return f"{who} {'partly failed' if is_partial else 'failed'}: {what}"


def to_concern(alert: Alert, *, name_tenant: bool) -> Concern:
    """Describe an alert about tasks or sites for the health of the mesh. A site cannot make the mesh fail."""
    tenant = f"tenant {alert.tenant}: " if name_tenant and alert.tenant not in (None, "default") else ""
    several = (alert.count - alert.muted or alert.count) > 1
    first = alert.examples[0]
    is_site = first.site is not None
    is_one_task = not (several or is_site or alert.rule in ("host", "outage"))
    remedy = split_remedy(first.text, first.fault)[1] if is_one_task or alert.rule == "outage" else ""
    prefix = f"{tenant}task " if is_one_task else tenant

    code = first.fault.code if first.fault else ""
    # The example of such an alert has no fault that would give the code.
    if alert.rule == "quarantined":
        code = QUARANTINED
    return Concern(
        id=f"alert {alert.id}",
        what=prefix + summarize_alert(alert),
        remedy=remedy or f"see `collect alert show {alert.id}`",
        since=format_timestamp(int(alert.since.timestamp() * 1000)),
        failing=alert.severity == "critical" and not is_site,
        tenant=alert.tenant,
        code=code,
    )


class AlertMessage(NamedTuple):
    """An alert as it is sent to one receiver.

    `page`: the address of the web page. `repeat`: the receiver may have got this message already.
    """

    alert: Alert
    receiver: str
    mesh: str
    page: str
    repeat: bool = False

    @property
    def subject(self) -> str:
        tenant = "" if self.alert.tenant in (None, "default") else f"{self.alert.tenant}: "
        return " ".join(f"[{self.alert.state}] {tenant}{self._summary}".split())

    @property
    def text(self) -> str:
        since = f"Since {self.alert.since:%Y-%m-%d %H:%M:%S} UTC. Alert {self.alert.id}."
        return "\n\n".join(filter(None, (self._summary, self._examples, since, self._link)))

    def to_webhook(self) -> dict[str, Any]:
        """Build Alertmanager's webhook payload, version 4. The group is one alert, however many tasks it has."""
        alert = self.alert
        entry = self._build_alert(NO_END)
        return {
            "version": "4",
            "groupKey": f'{{}}:{{id="{alert.id}"}}',
            "truncatedAlerts": 0,
            "status": alert.state,
            "receiver": self.receiver,
            "groupLabels": {"alertname": alert.rule, "id": alert.id},
            "commonLabels": entry["labels"],
            "commonAnnotations": entry["annotations"],
            "externalURL": self.page,
            "alerts": [{**entry, "status": alert.state, "fingerprint": hash_to_id(self.mesh, alert.id).zfill(16)}],
        }

    def to_alertmanager(self, now: datetime) -> list[dict[str, Any]]:
        """Build the body for POST /api/v2/alerts. Alertmanager expires an alert unless it is sent again."""
        return [self._build_alert(now + timedelta(seconds=4 * REFRESH_INTERVAL))]

    def _build_alert(self, open_end: datetime | str) -> dict[str, Any]:
        alert = self.alert
        labels = {"alertname": alert.rule, "id": alert.id, "severity": alert.severity, "mesh": self.mesh}
        annotations = {"summary": self._summary, "description": self._examples, "count": str(alert.count - alert.muted)}
        return {
            "labels": labels | ({"tenant": alert.tenant} if alert.tenant else {}),
            "annotations": annotations | ({"repeat": REPEAT_NOTE} if self.repeat else {}),
            "startsAt": alert.since,
            "endsAt": alert.ends_at if alert.state == "resolved" else open_end,
            "generatorURL": self._link,
        }

    @property
    def _summary(self) -> str:
        return summarize_alert(self.alert) + (f" ({REPEAT_NOTE})" if self.repeat else "")

    @property
    def _examples(self) -> str:
        lines = [
            f"{item.name}: {name_host(item.text, item.fault)}" if item.name else item.text
            for item in self.alert.examples
        ]
        more = self.alert.count - self.alert.muted - len(lines)
        return "\n".join([*lines, f"and {more:,} more"] if lines and more > 0 else lines)

    @property
    def _link(self) -> str:
        return f"{self.page.rstrip('/')}/#/alerts"
