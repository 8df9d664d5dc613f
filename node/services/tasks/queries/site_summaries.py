"""Adds the state of their sites to tasks with `sites`, and refuses what only a site can do."""

from collections.abc import Iterable

from collect_node.schema.sites import Site
from collect_node.schema.tasks import Task
from collect_node.site_status import summarize_sites
from node.base.calls import Ask
from node.base.problems import Refused, build_refusal
from node.base.site_calls import ListSites

AT_THE_SITE = "run that command at the site, on its own node"


def build_site_refusal(what: str, remedy: str = AT_THE_SITE) -> Refused:
    return build_refusal(409, "at-sites", f"the task runs at sites, so this mesh cannot {what}; {remedy}")


async def add_site_summaries(tasks: Iterable[Task], ask: Ask) -> list[Site]:
    """Fill in `Task.sites`, and return those sites. Other tasks cost nothing."""
    if not (tasks := [task for task in tasks if "sites" in task.spec]):
        return []
    sites = await ask(ListSites(tasks=[task.id for task in tasks]))
    for task in tasks:
        task.sites = summarize_sites(sites, task.id)
        if not task.sites.count and task.state != "cancelled":
            options = "".join(f" --label {key}={value}" for key, value in task.spec["sites"].items())
            if task.tenant != "default":
                options += f" --tenant {task.tenant}"
            task.warnings.append(
                f"no site matches, so nothing is collected; `collect sites add NAME{options}` adds one"
            )
    return sites
