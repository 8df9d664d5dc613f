"""Alerts, deliveries, acknowledgements and silences, as records that all members share."""

import contextlib
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Generic, TypeVar

import msgspec

from collect_node.schema.alerts import Alert, AlertDelivery, AlertStatus, Silence
from collect_node.site_status import PROBLEM_RULES
from node.security.roster import BadRoster
from node.security.shared_records import SharedRecords
from node.service import ServiceHost
from node.services.alerts.messages import summarize_alert
from node.services.alerts.settings import RECEIVERS, RULES
from node.services.alerts.symptoms import silence_matches

T = TypeVar("T")

DAY = 86_400
STATE_ORDER = ("firing", "pending", "resolved")
BUILT_IN_RULES = (
    "failed",
    "targets",
    "quarantined",
    "blocked",
    "stalled",
    "outage",
    "host",
    "dead_letters",
    "replication_slot",
    "change_lag",
    "diff",
    "late",
    "anomaly",
    *dict.fromkeys(PROBLEM_RULES.values()),
    "health",
    "plugin",
    "manual",
)
MAX_VALUE = 40_000
"""Bytes. An entry must fit into one message between members."""
MAX_NUMBER = 1 << 53


class AlertEntry(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One shared record. Of two copies, the later one wins.

    `revision`: Unix milliseconds, always larger than in the copy it replaces. `value`: JSON, or empty if removed.
    """

    kind: str
    name: str
    revision: int
    kept_until: int
    value: bytes

    @property
    def key(self) -> bytes:
        return f"{self.kind} {self.name}".encode()

    def merge(self, other: "AlertEntry") -> "AlertEntry":
        later = max(self, other, key=lambda entry: (entry.revision, entry.value))
        return msgspec.structs.replace(later, kept_until=max(self.kept_until, other.kept_until))

    def validate(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not (0 <= self.revision < MAX_NUMBER and len(self.key) <= 256 and len(self.value) <= MAX_VALUE):
            raise BadRoster("an entry about alerts has a value out of bounds")


class AlertLog(SharedRecords[AlertEntry]):
    name = "alerts"
    label = "alerts"
    file = "alerts"
    record_type = AlertEntry
    max_records = MAX_NUMBER


class Acknowledgement(msgspec.Struct):
    """Records that a user has seen an alert.

    `since`: the alert's `since`. If the alert fires again later, the acknowledgement no longer applies.
    """

    since: datetime
    by: str


class AlertTable(Generic[T]):
    """The entries of one kind, by name. `days`: how long an entry is kept after its last change."""

    def __init__(self, host: ServiceHost, kind: str, shape: type[T], *, days: int) -> None:
        self._host = host
        self._kind = kind
        self._shape = shape
        self._days = days
        self._log = host.get_shared_records(AlertLog)

    def get(self, name: str) -> T | None:
        if (entry := self._get_entry(name)) is not None and time.time() < entry.kept_until:
            with contextlib.suppress(ValueError, msgspec.MsgspecError):  # removed, or of a later version
                return msgspec.json.decode(entry.value, type=self._shape)
        return None

    def get_all_values(self) -> dict[str, T]:
        names = (entry.name for entry in self._log.list_records(time.time()) if entry.kind == self._kind)
        return {name: value for name in names if (value := self.get(name)) is not None}

    async def put(self, values: Mapping[str, T | None], *, longer: float = 0) -> None:
        """Share the values; None removes one. `longer`: extra seconds to keep them. Raises Refused."""
        now = time.time()
        entries = [
            AlertEntry(
                kind=self._kind,
                name=name,
                revision=max(int(now * 1000), known.revision + 1 if (known := self._get_entry(name)) else 0),
                kept_until=int(now + self._days * DAY + longer),
                value=b"" if value is None else msgspec.json.encode(value),
            )
            for name, value in values.items()
        ]
        if entries:
            await self._host.share_records(self._log, *entries)

    def get_revision(self, name: str) -> int:
        """Return when an entry was last changed, in Unix milliseconds, or 0."""
        entry = self._get_entry(name)
        return entry.revision if entry else 0

    def _get_entry(self, name: str) -> AlertEntry | None:
        return self._log.get(f"{self._kind} {name}".encode(errors="replace"))


class AlertStore:
    """A delivery is named "ALERT RECEIVER"."""

    def __init__(self, host: ServiceHost) -> None:
        self._settings = host.settings
        self.alerts = AlertTable(host, "alert", Alert, days=1)
        self.deliveries = AlertTable(host, "delivery", AlertDelivery, days=7)
        self.acknowledgements = AlertTable(host, "acknowledgement", Acknowledgement, days=7)
        self.silences = AlertTable(host, "silence", Silence, days=0)

    async def purge_tenants(self, epochs: Mapping[str, int]) -> None:
        """Remove the alerts and silences from before the epoch of their tenant. Raises Refused."""
        alerts = [
            name
            for name, alert in self.alerts.get_all_values().items()
            if alert.since.timestamp() * 1000 < epochs.get(alert.tenant or "", 0)
        ]
        silences = [
            name
            for name, silence in self.silences.get_all_values().items()
            if self.silences.get_revision(name) < epochs.get(silence.tenant or "", 0)
        ]
        await self.alerts.put(dict.fromkeys(alerts))
        await self.silences.put(dict.fromkeys(silences))

    def list_rules(self) -> list[str]:
        return [*BUILT_IN_RULES, *self._settings.get_all_values(RULES)]

    def list_open_ids(self) -> set[str]:
        return {name for name, alert in self.alerts.get_all_values().items() if alert.state != "resolved"}

    def list_active_silences(self) -> list[Silence]:
        return [silence for silence in self.silences.get_all_values().values() if silence.ends_at > datetime.now(UTC)]

    def list_statuses(self) -> list[AlertStatus]:
        """List firing alerts first; within a state, critical first, then newest first."""
        silences = self.list_active_silences()
        alerts = [self.build_status(alert, silences) for alert in self.alerts.get_all_values().values()]
        alerts.sort(key=lambda alert: (STATE_ORDER.index(alert.state), alert.severity, -alert.since.timestamp()))
        return alerts

    def build_status(self, alert: Alert, silences: list[Silence] | None = None) -> AlertStatus:
        """Describe an alert with its silences, acknowledgement and deliveries. `silences`: by default the active."""
        if silences is None:
            silences = self.list_active_silences()
        matching = (silence for silence in silences if silence_matches(silence, alert))
        # A silence with `tasks` mutes only the tasks of that name, so it silences the alert only if none is left.
        is_silenced = any(not silence.tasks or alert.muted == alert.count for silence in matching)

        # An acknowledgement or a delivery with another `since` is of an earlier time that the alert fired.
        acknowledgement = self.acknowledgements.get(alert.id)
        acknowledged_by = acknowledgement.by if acknowledgement and acknowledgement.since == alert.since else None
        sent = {name: self.deliveries.get(f"{alert.id} {name}") for name in self._settings.get_all_values(RECEIVERS)}
        return AlertStatus(
            **msgspec.structs.asdict(alert),
            summary=summarize_alert(alert),
            silenced=is_silenced,
            acknowledged_by=acknowledged_by,
            deliveries={name: last for name, last in sent.items() if last and last.since == alert.since},
        )
