"""The calls with which the other services of the main mesh ask about sites."""

from collect_node.schema.alerts import AlertGroup
from collect_node.schema.sites import Site
from node.base.calls import Call


class ListSites(Call[list[Site]], name="sites"):
    """Tasks, alerts and metrics -> sites: describe the sites of a tenant, or of all.

    `tasks`: only the sites that run one of the tasks with these ids. `once`: all nodes but one list no site.
    """

    tenant: str | None = None
    tasks: list[str] | None = None
    once: bool = False


class CountSites(Call[int], name="site-count"):
    """Cluster -> sites: count the sites of a tenant, or of all."""

    tenant: str | None


class ListSiteProblems(Call[list[AlertGroup]], name="site-problems"):
    """Cluster -> sites: list what is wrong with the tasks that run at sites."""

    tenant: str | None


class CheckSiteRunsTask(Call[None], name="site-runs-task"):
    """Tasks -> sites: refuse with 404 unless the task with this id is assigned to this site."""

    site: str
    task: str
