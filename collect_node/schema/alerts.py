"""Alerts and silences, as the API takes and returns them."""

from datetime import datetime
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from collect_node._plugin.faults import Fault
from collect_node.schema.spec import Name

Severity = Literal["warning", "critical"]
ShortText = Annotated[str, Meta(min_length=1, max_length=300)]
Lifetime = Annotated[float, Meta(ge=1, le=90 * 86_400, description='Seconds, or text such as "2h".')]


class AlertExample(msgspec.Struct, frozen=True):
    """A task, node or site that an alert is about. For a task, `task` is its id. For a site, `site` is its name.

    `fault`: the `text` as a value, if the task has failed or is blocked. `partial`: only a part of its run failed.
    `label`: the `Task.label` of a task without a name. Its `name` is then its id.
    """

    name: str
    text: str
    task: str | None = None
    site: str | None = None
    fault: Fault | None = None
    partial: bool = False
    label: str = ""


class AlertGroup(msgspec.Struct, frozen=True, kw_only=True):
    """All problems that have the same cause.

    - `rule`: the name of a built-in rule, such as "failed", or of your own rule.
    - `tenant`: null if the problem concerns the whole mesh.
    - `count`, `muted`: the number of affected tasks, nodes or sites, and how many of them are silenced by name.
    - `examples`: up to ten of them.
    """

    id: str
    tenant: str | None
    rule: str
    cause: str
    severity: Severity = "warning"
    count: int = 1
    muted: int = 0
    examples: list[AlertExample] = []


class Alert(AlertGroup, frozen=True, kw_only=True):
    """A group of problems over time. It is pending while it waits for more tasks with the same cause, then firing.

    `ends_at` is when it was resolved, or when a manual alert will expire. `resolving`: it still fires, but its cause
    is gone. It is resolved unless that returns within `alerts.resolve_after`.

    For a region that could not be reached, `since` and `ends_at` are when it was lost and when it answered again.
    """

    state: Literal["pending", "firing", "resolved"]
    since: datetime
    updated_at: datetime
    ends_at: datetime | None = None
    resolving: bool = False


class AlertDelivery(msgspec.Struct, frozen=True, kw_only=True):
    """The last message about an alert to one receiver.

    `since`, `state` and `count` are the alert's values when it was sent. `failures` counts consecutive failed attempts.
    `uncertain` means that no response came, but the message may have arrived.
    """

    since: datetime
    state: str
    count: int
    at: datetime
    outcome: Literal["sending", "sent", "failed"] = "sending"
    failures: int = 0
    uncertain: bool = False
    error: str | None = None


class AlertStatus(Alert, frozen=True, kw_only=True):
    """An alert, and what was done about it. `deliveries` has the last message to each receiver, by name."""

    summary: str
    silenced: bool = False
    acknowledged_by: str | None = None
    deliveries: dict[str, AlertDelivery] = {}


class NewAlert(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A request to raise a manual alert, which resolves itself after `expires`."""

    text: ShortText
    severity: Severity = "warning"
    tenant: Name | None = None
    expires: Lifetime = 3600.0


class NewSilence(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A request to silence the alerts that match all given fields.

    `alert` is an id. `tasks` is a name or a pattern, or several that are separated by commas.
    """

    expires: Lifetime = 7200.0
    alert: ShortText | None = None
    rule: ShortText | None = None
    tenant: Name | None = None
    tasks: ShortText | None = None
    reason: ShortText | None = None


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """No message is sent about the matching alerts until `ends_at`."""

    id: str
    ends_at: datetime
    by: str
    alert: str | None = None
    rule: str | None = None
    tenant: str | None = None
    tasks: str | None = None
    reason: str | None = None


class AlertSetup(msgspec.Struct, kw_only=True):
    """The kind of each receiver and the condition of each rule, by name. `steward` names the node that sends."""

    steward: str
    receivers: dict[str, str]
    rules: dict[str, str]


class ReceiverTest(msgspec.Struct, kw_only=True):
    """The result of a test message that `node` sent. `error` is null if the receiver accepted it.

    `answer` is then the beginning of its response.
    """

    receiver: str
    node: str
    error: str | None
    answer: str = ""
