"""Alert receivers, custom rules and waiting times. All are mesh settings."""

from collections.abc import Callable
from typing import Annotated, Literal

import msgspec
from yarl import URL

from collect_node.schema.alerts import Severity, ShortText
from collect_node.schema.spec import Name, Seconds
from node.config.setting import InvalidField, Setting
from node.replication_slots import REPLICATION_SLOT_LAG
from node.spec import units
from node.spec.credentials import list_url_credentials
from node.spec.model import RequestBody

SecretName = Annotated[
    dict[Literal["secret"], str],
    msgspec.Meta(min_length=1, extra_json_schema={"properties": {"secret": {"type": "string"}}}),
]
Mailbox = Annotated[str, msgspec.Meta(pattern=r"^[!-~]+@[!-~]+$(?!\n)")]


class Receiver(RequestBody, kw_only=True):
    """A destination for alerts.

    `password`: sent as a bearer token if there is no `user`. `severity`: the lowest severity it receives.
    """

    kind: Literal["webhook", "alertmanager", "email", "apprise", "heartbeat"] = "webhook"
    url: str | SecretName
    user: str | None = None
    password: str | SecretName | None = None
    to: tuple[Mailbox, ...] = ()
    from_: Mailbox | None = msgspec.field(name="from", default=None)
    tenant: Name | None = None
    severity: Severity = "warning"
    fallback_for: str | None = None

    @property
    def secrets(self) -> set[str]:
        return {value["secret"] for value in (self.url, self.password) if isinstance(value, dict)}

    def check(self) -> None:
        """Raise ValueError if a field is missing, or if a credential is given as plain text."""
        if self.password and isinstance(self.password, str):
            raise InvalidField(
                "password", 'password must be a secret; run `collect secrets set NAME`, and give {secret = "NAME"}'
            )
        if self.kind == "email" and not (self.to and self.from_):
            raise InvalidField("from" if self.to else "to", "an e-mail needs addresses in both `from` and `to`")
        if self.kind == "email" and self.password and not self.user:
            raise InvalidField("user", "a mail server needs a user for the password")
        if not isinstance(self.url, str):  # it is a secret, and is checked when a message is sent
            return
        if self.kind == "apprise" or list_url_credentials(self.url):  # Apprise has tokens in any part of a URL
            raise InvalidField(
                "url", 'url must be a secret; run `collect secrets set NAME`, and give {secret = "NAME"}'
            )
        if self.parse_url(self.url).password:
            raise InvalidField("url", "the URL holds a password; give it in `password`, and its user in `user`")

    def parse_url(self, text: str) -> URL:
        """Raise ValueError if this kind cannot use the URL."""
        url = URL(text)
        scheme = "smtp" if self.kind == "email" else "http"
        if url.scheme not in (scheme, f"{scheme}s") or not url.host:
            raise InvalidField(
                "url", f"the URL must begin with {scheme}://HOST or {scheme}s://HOST if kind is {self.kind}"
            )
        return url


BOUND_PARSERS: dict[str, Callable[[str | float], float]] = {
    "lag": units.parse_duration,
    "duration": units.parse_duration,
    "bytes": units.parse_size,
    "disk_free": units.parse_size,
}


class AlertRule(RequestBody, kw_only=True):
    """A rule that raises an alert when a metric passes a threshold.

    `tasks`: names or patterns with *, separated by commas. `for_`: how long the condition must hold.
    """

    metric: Literal["lag", "records", "bytes", "duration", "errors", "dead_letters", "failed_share", "disk_free"]
    above: str | float | None = None
    below: str | float | None = None
    tasks: ShortText = "*"
    tenant: Name | None = None
    for_: Seconds | None = msgspec.field(name="for", default=None)
    severity: Severity = "warning"

    def check(self) -> None:
        if (self.above is None) == (self.below is None):
            raise InvalidField("above", "a rule needs one bound; give either above or below")
        if self.metric not in BOUND_PARSERS and isinstance(self._bound, str):
            raise InvalidField(self._side, f"{self._bound!r} is not a bound for {self.metric}; give a plain number")
        try:
            self.compute_excess(0)
        except ValueError as error:
            raise InvalidField(self._side, str(error)) from None

    @property
    def _side(self) -> str:
        return "above" if self.above is not None else "below"

    @property
    def _bound(self) -> str | float:
        return self.above or self.below or 0

    def compute_excess(self, value: float) -> float:
        """Return how far the value lies beyond the bound. Above zero, the rule is broken."""
        bound = BOUND_PARSERS.get(self.metric, float)(self._bound)
        return value - bound if self.above is not None else bound - value

    @property
    def condition(self) -> str:
        return f"{self.metric} is {self._side} {str(self._bound).removesuffix('.0')}"


def _drop_tenant_value(_name: str, value: Receiver | AlertRule, tenant: str) -> Receiver | AlertRule | None:
    return None if value.tenant == tenant else value


RECEIVERS: Setting[Receiver | None] = Setting(
    "alerts.receivers.*",
    Receiver,
    None,
    "A webhook, e-mail address or other service to which alerts are sent.",
    check=Receiver.check,
    private=True,
    has_credentials=True,
    title="Alert receiver",
    drop_tenant=_drop_tenant_value,
)
RULES: Setting[AlertRule | None] = Setting(
    "alerts.rules.*",
    AlertRule,
    None,
    "A custom alert rule: a threshold on a metric of scheduled tasks or nodes.",
    check=AlertRule.check,
    title="Alert rule",
    drop_tenant=_drop_tenant_value,
)
WAIT = Setting(
    "alerts.wait",
    Seconds,
    30.0,
    "How long a new alert is held back to group tasks with the same cause.",
    title="Grouping delay",
)
INTERVAL = Setting(
    "alerts.interval",
    Seconds,
    300.0,
    "The minimum time between messages as an alert grows.",
    title="Time between updates",
)
REPEAT = Setting(
    "alerts.repeat",
    Seconds,
    14_400.0,
    "How often an unresolved alert is repeated. 0 means weekly.",
    title="Reminder interval",
)
RESOLVE_AFTER = Setting(
    "alerts.resolve_after",
    Seconds,
    60.0,
    "How long the cause must be gone before an alert is resolved.",
    title="Time until resolved",
)
STALLED_AFTER = Setting(
    "alerts.stalled_after",
    Seconds,
    180.0,
    "How long a run may make no progress before it raises an alert.",
    title="Time until stalled",
)
LINK = Setting(
    "alerts.link",
    str,
    "",
    "The web page that messages link to; by default the sending node's page.",
    title="Link in messages",
)
SETTINGS = (RECEIVERS, RULES, WAIT, INTERVAL, REPEAT, RESOLVE_AFTER, STALLED_AFTER, REPLICATION_SLOT_LAG, LINK)
