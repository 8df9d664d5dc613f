"""Alerts, deliveries, acknowledgements and silences, as all members hold them in the commons."""

import contextlib
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Generic, TypeVar

import msgspec

from collect_node.schema.alerts import Alert, AlertDelivery, AlertStatus, Silence
from node.security.roster import BadRoster
from node.security.shared_records import Commons
from node.service import Host
from node.services.alerts.messages import summary
from node.services.alerts.settings import RECEIVERS, RULES
from node.services.alerts.symptoms import covers

T = TypeVar("T")

DAY = 86_400
ORDER = ("firing", "pending", "resolved")
BUILT_IN_RULES = (
    "failed",
    "quarantined",
    "blocked",
    "stalled",
    "dead_letters",
    "late",
    "anomaly",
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

    def joined(self, other: "AlertEntry") -> "AlertEntry":
        later = max(self, other, key=lambda entry: (entry.revision, entry.value))
        return msgspec.structs.replace(later, kept_until=max(self.kept_until, other.kept_until))

    def check(self, _now: float) -> None:
        """Raise BadRoster if a value is out of bounds."""
        if not (0 <= self.revision < MAX_NUMBER and len(self.key) <= 256 and len(self.value) <= MAX_VALUE):
            raise BadRoster("an entry about alerts has a value out of bounds")


class AlertLog(Commons[AlertEntry]):
    name, about = "alerts", "alerts"
    file = "alerts"
    kind = AlertEntry
    most = MAX_NUMBER


class Acknowledgement(msgspec.Struct):
    """`since`: the alert's `since`. If the alert fires again later, the acknowledgement no longer applies."""

    since: datetime
    by: str


class Table(Generic[T]):
    """The entries of one kind, by name. `days`: how long an entry is kept after its last change."""

    def __init__(self, host: Host, kind: str, shape: type[T], *, days: int) -> None:
        self._host, self._kind, self._shape, self._days = host, kind, shape, days

    def get(self, name: str) -> T | None:
        if (entry := self._entry(name)) is not None and time.time() < entry.kept_until:
            with contextlib.suppress(ValueError, msgspec.MsgspecError):  # removed, or of a later version
                return msgspec.json.decode(entry.value, type=self._shape)
        return None

    def all(self) -> dict[str, T]:
        names = (entry.name for entry in self._host.shared(AlertLog).all(time.time()) if entry.kind == self._kind)
        return {name: value for name in names if (value := self.get(name)) is not None}

    async def put(self, values: Mapping[str, T | None], *, longer: float = 0) -> None:
        """None removes an entry. `longer`: extra seconds to keep the entries. Raises Refused as `keep` does."""
        now, log = time.time(), self._host.shared(AlertLog)
        entries = [
            AlertEntry(
                kind=self._kind,
                name=name,
                revision=max(int(now * 1000), known.revision + 1 if (known := self._entry(name)) else 0),
                kept_until=int(now + self._days * DAY + longer),
                value=b"" if value is None else msgspec.json.encode(value),
            )
            for name, value in values.items()
        ]
        if entries:
            await self._host.share_records(log, *entries)

    def _entry(self, name: str) -> AlertEntry | None:
        return self._host.shared(AlertLog).get(f"{self._kind} {name}".encode(errors="replace"))


class AlertStore:
    """A delivery is named "ALERT RECEIVER"."""

    def __init__(self, host: Host) -> None:
        self._settings = host.settings
        self.alerts = Table(host, "alert", Alert, days=1)
        self.deliveries = Table(host, "delivery", AlertDelivery, days=7)
        self.acknowledgements = Table(host, "acknowledgement", Acknowledgement, days=7)
        self.silences = Table(host, "silence", Silence, days=0)

    def rules(self) -> list[str]:
        return [*BUILT_IN_RULES, *self._settings.all(RULES)]

    def open_ids(self) -> set[str]:
        return {name for name, alert in self.alerts.all().items() if alert.state != "resolved"}

    def silences_in_force(self) -> list[Silence]:
        return [silence for silence in self.silences.all().values() if silence.ends_at > datetime.now(UTC)]

    def statuses(self) -> list[AlertStatus]:
        """Firing alerts first; within a state, critical first, then newest first."""
        silences = self.silences_in_force()
        found = [self.status(alert, silences) for alert in self.alerts.all().values()]
        return sorted(found, key=lambda one: (ORDER.index(one.state), one.severity, -one.since.timestamp()))

    def status(self, alert: Alert, silences: list[Silence] | None = None) -> AlertStatus:
        silences = self.silences_in_force() if silences is None else silences
        taken = self.acknowledgements.get(alert.id)
        sent = {name: self.deliveries.get(f"{alert.id} {name}") for name in self._settings.all(RECEIVERS)}
        return AlertStatus(
            **msgspec.structs.asdict(alert),
            summary=summary(alert),
            silenced=any(covers(one, alert) and (not one.tasks or alert.muted == alert.count) for one in silences),
            acknowledged_by=taken.by if taken and taken.since == alert.since else None,
            deliveries={name: last for name, last in sent.items() if last and last.since == alert.since},
        )
