"""Puts an alert in words, and into the formats of Prometheus Alertmanager."""

from datetime import datetime, timedelta
from typing import Any, NamedTuple

from collect_node.schema.alerts import Alert, AlertGroup
from collect_node.schema.cluster import Concern
from node.core.task_view import instant
from node.services.alerts.lifecycle import OTHERS, REFRESH
from node.services.alerts.symptoms import id_of

NO_END = "0001-01-01T00:00:00Z"
REPEAT = "may be a repeat"


def summary(alert: AlertGroup) -> str:
    """One line, such as "17 tasks: records below normal"."""
    if not alert.examples:
        return alert.cause
    first, count = alert.examples[0], alert.count - alert.muted or alert.count
    if not first.name:
        return first.text.partition("; ")[0]
    noun = "tasks" if first.task else "nodes"
    who = first.name if count == 1 else f"{count:,} {noun}"
    alike = alert.cause != OTHERS and len({example.text for example in alert.examples}) == 1
    what = (
        first.text.partition("; ")[0]
        if alike and alert.rule in ("failed", "blocked", "stalled", "dead_letters", "health", "plugin")
        else alert.cause
    )
    return f"{who}{' failed' if alert.rule == 'failed' else ''}: {what}"


def to_concern(alert: Alert, *, name_tenant: bool) -> Concern:
    """Describe an alert about tasks for the health of the mesh."""
    tenant = f"tenant {alert.tenant}: " if name_tenant and alert.tenant != "default" else ""
    several = (alert.count - alert.muted or alert.count) > 1
    remedy = "" if several else alert.examples[0].text.partition("; ")[2]
    return Concern(
        id=f"alert {alert.id}",
        what=tenant + ("" if several else "task ") + summary(alert),
        remedy=remedy or f"see `collect alert show {alert.id}`",
        since=instant(int(alert.since.timestamp() * 1000)),
        failing=alert.severity == "critical",
        tenant=alert.tenant,
    )


class Message(NamedTuple):
    """`page`: the address of the web page. `repeat`: the receiver may have got this message already."""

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

    def webhook(self) -> dict[str, Any]:
        """Alertmanager's webhook payload, version 4. The group appears as one alert, however many tasks it has."""
        alert, one = self.alert, self._alert(NO_END)
        return {
            "version": "4",
            "groupKey": f'{{}}:{{id="{alert.id}"}}',
            "truncatedAlerts": 0,
            "status": alert.state,
            "receiver": self.receiver,
            "groupLabels": {"alertname": alert.rule, "id": alert.id},
            "commonLabels": one["labels"],
            "commonAnnotations": one["annotations"],
            "externalURL": self.page,
            "alerts": [{**one, "status": alert.state, "fingerprint": id_of(self.mesh, alert.id).zfill(16)}],
        }

    def alertmanager(self, now: datetime) -> list[dict[str, Any]]:
        """For POST /api/v2/alerts. Alertmanager expires an alert unless it is sent again."""
        return [self._alert(now + timedelta(seconds=4 * REFRESH))]

    def _alert(self, open_end: datetime | str) -> dict[str, Any]:
        alert = self.alert
        labels = {"alertname": alert.rule, "id": alert.id, "severity": alert.severity, "mesh": self.mesh}
        notes = {
            "summary": self._summary,
            "description": self._examples,
            "count": str(alert.count - alert.muted),
        }
        return {
            "labels": labels | ({"tenant": alert.tenant} if alert.tenant else {}),
            "annotations": notes | ({"repeat": REPEAT} if self.repeat else {}),
            "startsAt": alert.since,
            "endsAt": alert.ends_at if alert.state == "resolved" else open_end,
            "generatorURL": self._link,
        }

    @property
    def _summary(self) -> str:
        return summary(self.alert) + (f" ({REPEAT})" if self.repeat else "")

    @property
    def _examples(self) -> str:
        lines = [f"{each.name}: {each.text}" if each.name else each.text for each in self.alert.examples]
        more = self.alert.count - self.alert.muted - len(lines)
        return "\n".join([*lines, f"and {more:,} more"] if lines and more > 0 else lines)

    @property
    def _link(self) -> str:
        return f"{self.page.rstrip('/')}/#/alerts"
