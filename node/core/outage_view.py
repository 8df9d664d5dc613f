"""Describes an outage for tasks, task batches, alerts and the log; see `node.core.scheduling.outages`."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from collect_node._plugin.faults import REMEDY_SEPARATOR, put_reason_first
from collect_node.schema.batches import BatchOutage
from node.base.error_summary import OUTPUT_SEPARATOR, elide_url_paths
from node.core.scheduling.outages import Outage, Outages
from node.core.scheduling.server_keys import list_credentials, name_server
from node.spec.proxies import format_add_command

MAX_SUMMARY_LENGTH = 400
MAX_COMMANDS = 3
MAX_SHOWN_LIMIT = 100 * 365 * 86_400
"""The longest time limit that is shown, in seconds. A setting that means "for ever" must not overflow a date."""
_TIME_FORMAT = "%Y-%m-%d %H:%M:%S UTC"


def describe_outage(outages: Outages, outage: Outage) -> BatchOutage:
    """Describe an outage, without counting its tasks."""
    since = datetime.fromtimestamp(outage.since_ms // 1000, UTC)
    error = put_reason_first(outage.report.error.partition(OUTPUT_SEPARATOR)[0])
    summary = f"{outage.cause} since {since:{_TIME_FORMAT}}: {error}"[:MAX_SUMMARY_LENGTH]

    limit = outages.compute_time_limit(outage)
    gives_up_at = since + timedelta(seconds=round(min(limit, MAX_SHOWN_LIMIT)))
    basis = "the setting tasks.max_outage" if limit == outages.max_wait else "it has not worked recently"
    remedy = f"{_suggest_action(outage)}, or fail at about {gives_up_at:{_TIME_FORMAT}} ({basis})"
    if outage.spends_attempts:
        remedy += ", and sooner if they use up their attempts, as each has failed already"
    return BatchOutage(cause=outage.cause, since=since, gives_up_at=gives_up_at, summary=summary, remedy=remedy)


def explain_outage(outages: Outages, outage: Outage) -> str:
    """Return the `Task.reason` of a task that waits for the end of this outage."""
    described = describe_outage(outages, outage)
    return f"waiting, because {elide_url_paths(described.summary)}{REMEDY_SEPARATOR}{described.remedy}"


def iter_batch_outages(outages: Outages) -> Iterator[tuple[tuple[str, str], BatchOutage]]:
    """Yield each confirmed outage once per task batch that waits for it, with the tenant and name of that batch."""
    for outage in outages.list_confirmed():
        described = describe_outage(outages, outage)
        for batch, tasks in outages.count_waiting_tasks(outage).items():
            yield (outage.tenant, batch), replace(described, tasks=tasks)


def _suggest_action(outage: Outage) -> str:
    if outage.key.side == "proxy":
        command = format_add_command(name_server(outage.spec, "proxy"), outage.tenant)
        return f"the tasks go on by themselves when it is back, or when you replace it with `{command}`"
    if not outage.key.login:
        return "the tasks go on by themselves when it is back"
    credentials = list_credentials(outage.tenant, outage.spec, outage.key.side)
    commands = " or ".join(f"`{_build_command(name)}`" for name in credentials[:MAX_COMMANDS])
    return f"change the login with {commands}; the tasks then go on"


def _build_command(credential: str) -> str:
    """Return the command that replaces a secret, or a connection; see `make_connection_key`."""
    name, is_connection, tenant = credential.partition("@")
    if not is_connection:
        return f"collect secrets set {name} --host HOST"
    option = "" if tenant == "default" else f" --tenant {tenant}"
    return f"collect connections add {name} URL --password-stdin{option}"
