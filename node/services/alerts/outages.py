"""Reports the servers for which a backlog waits. Each has a critical alert, except the hosts of a list of URLs."""

from collections.abc import Iterator

from collect_node._plugin.faults import REMEDY_SEPARATOR, Fault
from collect_node.schema.alerts import AlertExample
from node.base.error_summary import elide_url_paths
from node.core.outage_view import describe_outage
from node.core.scheduling.outages import Outage, Outages
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.server_keys import list_credentials
from node.core.scheduling.task import LiveTask
from node.services.alerts.symptoms import MAX_TEXT_LENGTH, Symptom
from sharding.ids import TaskId

SOME_SOURCES = "some sources are unavailable"
"""The cause of the one warning that such hosts share."""


def find_outage_symptoms(outages: Outages) -> Iterator[Symptom]:
    for outage in outages.list_confirmed():
        task = _find_waiting_task(outage)
        if task is None:
            continue

        described = describe_outage(outages, outage)
        text = f"{elide_url_paths(described.summary)}{REMEDY_SEPARATOR}{described.remedy}"
        fault = Fault(code=outage.report.code, side=outage.key.task_side, remedy_length=len(described.remedy))
        example = AlertExample(str(task), text, str(task), fault=fault)
        tasks = outages.count_waiting_tasks(outage).total()
        if _may_be_one_of_many(outages, outage):
            yield Symptom(outage.tenant, "outage", SOME_SOURCES, example, weight=tasks, tasks=tasks)
        else:
            yield Symptom(outage.tenant, "outage", outage.cause[:MAX_TEXT_LENGTH], example, "critical", tasks=tasks)


def _may_be_one_of_many(outages: Outages, outage: Outage) -> bool:
    """Check whether it may be just one host of a list of URLs, where dead ones are usual.

    All stewards must agree, or the outage would have two alerts. So it does not depend on their other tasks.
    """
    if outage.key.side != "source" or "connection" in outage.spec.source:
        return False
    is_api = bool(outage.spec.limits.rate_key or list_credentials(outage.tenant, outage.spec, "source"))
    return not (is_api and outages.history.get_worked_ms(outage.key))


def _find_waiting_task(outage: Outage) -> TaskId | None:
    for item in (*outage.queue.list_held_items(), *outage.queue.admitted):
        if isinstance(item, LiveTask):
            return item.id
        if isinstance(item, BulkGroup) and item.pending_count:
            return TaskId(item.slot, item.submission, item.pending[0])
    return None
