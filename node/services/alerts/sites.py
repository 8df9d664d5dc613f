"""Turns the problems of sites into symptoms. A cause never quotes a site, so no site can raise many alerts."""

from collections.abc import Iterable, Iterator

from collect_node.grouping import group_pairs
from collect_node.schema.alerts import AlertExample
from collect_node.schema.sites import OFFLINE_REMEDY, Site
from collect_node.site_status import CRITICAL, PROBLEM_RULES
from node.services.alerts.symptoms import Symptom

MAX_TEXT_LENGTH = 1200
"""A delivery error ends with its remedy, and may have 1000 characters."""
MAX_TEXT_BYTES = 2400
"""Ten examples must fit into one stored alert."""
_CAUSES = {
    "offline": "offline",
    "buffer full": "the buffer is full, so collection has stopped",
    "buffer nearly full": "the buffer is nearly full",
    "blocked": "the delivery of {task} is blocked",
    "not delivering": "the delivery of {task} fails",
    "refused": "the task {task} is refused",
    "failing": "the task {task} is failing",
    "dead letters": "the task {task} has dead letters",
    "warning": "the task {task} has a warning",
}


def find_site_symptoms(sites: Iterable[Site]) -> Iterator[Symptom]:
    """Yield one symptom for each site and cause."""
    for site in sites:
        names = {task.task: task.name for task in site.tasks}
        groups = group_pairs(((problem.status, problem.task), problem) for problem in site.problems)
        for (status, task), same in groups.items():
            name = names.get(task or "", "")
            text = "; ".join(problem.text for problem in same)
            cause = _CAUSES[status].format(task=name)
            if status == "offline":
                text = f"last seen at {site.last_seen}; {OFFLINE_REMEDY}"
            elif status == "warning" and task is None:
                has_clone = any(problem.is_clone for problem in same)
                cause = "a clone or a restored disk image was noticed" if has_clone else "there is a warning"

            text = text[:MAX_TEXT_LENGTH].encode()[:MAX_TEXT_BYTES].decode(errors="ignore")
            example = AlertExample(site.name, text, task, site=site.name)
            rule = PROBLEM_RULES[status]
            is_critical = status in CRITICAL
            yield Symptom(site.tenant, rule, cause, example, "critical" if is_critical else "warning", alias=name)
