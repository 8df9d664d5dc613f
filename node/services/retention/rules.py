"""How long the data of a tenant or a task is kept."""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from collect_node.schema.spec import Seconds
from node.config.setting import Setting, drop_named_value
from node.core.scheduling.state import KEEP_RUNS

MIN_RECORD_RETENTION = 3600.0
"""The minimum for `records`, in seconds. Less is most likely a wrong unit, and would empty the sink."""


class RetentionRule(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Anything left unset is kept. `tasks` and `runs` count from their end, `records` from the time in their `field`.

    `audit`: audit entries made with the tenant's tokens. `plan`: only report what the rule would delete.
    `shared`: `records` also applies to a destination that other jobs write, and so to their records.
    """

    tasks: Seconds | None = None
    runs: Seconds | None = None
    dead_letters: Seconds | None = None
    records: Seconds | None = None
    field: str = ""
    plan: bool = False
    audit: Seconds | None = None
    shared: bool = False


def _check_retention_rule(rule: RetentionRule) -> None:
    if (rule.records is None) == bool(rule.field):
        raise ValueError('needs both records and field, such as {records = "90d", field = "created_at"}')
    if 0 in (rule.tasks, rule.runs, rule.dead_letters, rule.records, rule.audit):
        raise ValueError("0 would delete everything at once; to keep something for ever, leave it out")
    if rule.records is not None and rule.records < MIN_RECORD_RETENTION:
        raise ValueError(
            'records must be at least "1h"; "6m" means minutes and 90 means seconds, so give days, such as "180d"'
        )


RULES: Setting[RetentionRule | None] = Setting(
    "retention.*",
    RetentionRule,
    None,
    "The retention rule for a tenant (`retention.TENANT`) or for one task (`retention.TENANT:TASK`).",
    check=_check_retention_rule,
    title="Retention rule",
    drop_tenant=drop_named_value,
)
RUNS = Setting(
    "tasks.keep_runs",
    Annotated[int, msgspec.Meta(ge=10, le=5000)],
    KEEP_RUNS,
    "How many runs of each task are listed. For older runs, only the totals are kept.",
    title="Runs kept per task",
)


def find_retention_rule(
    rules: Mapping[str, RetentionRule | None], tenant: str, name: str | None
) -> RetentionRule | None:
    """Find the rule for a task. Its own rule replaces its tenant's rule."""
    own = (f"{tenant}:{name}", f"{tenant}:{name.partition('.')[0]}") if name else ()
    return next((rules[key] for key in (*own, tenant) if key in rules), None)
