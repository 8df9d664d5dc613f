"""Alerts and silences, as the API takes and returns them."""

from datetime import datetime
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from collect_node.schema.spec import Name

Severity = Literal["warning", "critical"]
ShortText = Annotated[str, Meta(min_length=1, max_length=300)]
Lifetime = Annotated[float, Meta(ge=1, le=90 * 86_400, description='Seconds, or text such as "2h".')]


class AlertExample(msgspec.Struct, frozen=True):
    """A task or node that an alert is about. `task`: the id, if it is a task."""

    name: str
    text: str
    task: str | None = None


class AlertGroup(msgspec.Struct, frozen=True, kw_only=True):
    """All problems with the same cause.

    `rule`: a built-in rule such as failed, or your own rule.
    `tenant`: null if it is about the mesh.
    `count`: the number of tasks or nodes. `muted`: how many of them are silenced by name. `examples`: at most ten.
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
    """A pending alert waits for more tasks with its cause. `ends_at`: when it was resolved, or when a manual alert
    will be.
    """

    state: Literal["pending", "firing", "resolved"]
    since: datetime
    updated_at: datetime
    ends_at: datetime | None = None


class AlertDelivery(msgspec.Struct, frozen=True, kw_only=True):
    """The last message about an alert to one receiver.

    `since`, `state`, `count`: the alert's values at that time. `failures`: failed attempts in a row. `uncertain`: no
    answer came, but the message may have arrived.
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
    """An alert, and what was done about it. `deliveries`: by receiver."""

    summary: str
    silenced: bool = False
    acknowledged_by: str | None = None
    deliveries: dict[str, AlertDelivery] = {}


class NewAlert(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """`expires`: when it resolves automatically."""

    text: ShortText
    severity: Severity = "warning"
    tenant: Name | None = None
    expires: Lifetime = 3600.0


class NewSilence(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Suppresses the alerts that match all given keys. `alert`: an id. `tasks`: a name, or a pattern with *."""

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
    """`steward`: the name of the node that sends. `receivers`: name -> kind. `rules`: name -> its condition."""

    steward: str
    receivers: dict[str, str]
    rules: dict[str, str]


class ReceiverTest(msgspec.Struct, kw_only=True):
    """`node`: the name of the node that sent the message. `error`: null if the receiver accepted it."""

    receiver: str
    node: str
    error: str | None
