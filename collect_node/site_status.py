"""Orders sites by their status and sums them up, in the same way for the API, the command line and `collect top`."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from collect_node.grouping import group_pairs
from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.losses import Loss
from collect_node.schema.sites import Site, SiteTask
from collect_node.schema.tasks import SiteSummary

PROBLEM_RULES = {
    "offline": "site_offline",
    "buffer full": "site_buffer",
    "blocked": "site_delivery",
    "refused": "site_failed",
    "failing": "site_failed",
    "not delivering": "site_delivery",
    "buffer nearly full": "site_buffer",
    "dead letters": "site_dead_letters",
    "warning": "site_warning",
}
"""The status of a problem -> the rule of its alert. "offline" is first, because all else is then out of date."""
CRITICAL = frozenset({"buffer full", "blocked", "refused", "failing"})
"""With these, data does not arrive until somebody acts."""
STATUSES = (*PROBLEM_RULES, "invited", "paused", "online", "revoked")
"""In the order in which they need attention."""


def choose_status(site: Site, tasks: Sequence[SiteTask]) -> str:
    """Return the status of a site, as far as it concerns these of its tasks."""
    ids = {None, *(task.task for task in tasks)}
    if problems := [problem.status for problem in site.problems if problem.task in ids]:
        return min(problems, key=STATUSES.index)
    are_all_paused = bool(tasks) and all(task.paused for task in tasks)
    return "paused" if site.state == "online" and are_all_paused else site.state


def sort_sites(sites: Iterable[Site]) -> list[Site]:
    """Sort sites so that those with problems come first."""
    return sorted(sites, key=lambda site: (STATUSES.index(site.status), site.name))


def summarize_sites(sites: Iterable[Site], task_id: str | None = None) -> SiteSummary:
    """Sum up the sites. With `task_id`, only this task and its sites count."""
    counts = Counter[str]()
    tasks = list[SiteTask]()
    for site in sites:
        own = [task for task in site.tasks if task_id in (None, task.task)]
        if own or task_id is None:  # the summary of all tasks also counts a site that has none
            counts[choose_status(site, own)] += 1
            tasks += own

    statuses = {status: counts[status] for status in STATUSES if status in counts}
    ages = [task.data_age for task in tasks if task.data_age is not None]
    summary = SiteSummary(count=counts.total(), statuses=statuses, data_age=max(ages, default=None))
    for task in tasks:
        summary.backlog_records += task.backlog_records
        summary.backlog_bytes += task.backlog_bytes
        summary.delivered_records += task.delivered_records
        summary.dead_letters += task.dead_letters
    return summary


def format_summary(summary: SiteSummary) -> str:
    """Format a summary as in "3 sites: 1 offline, 2 online"."""
    words = {status: f"with {status}" for status in ("buffer full", "buffer nearly full", "dead letters")}
    words["warning"] = "with warnings"
    counts = ", ".join(f"{count:,} {words.get(status, status)}" for status, count in summary.statuses.items())
    return f"{format_count(summary.count, 'site')}: {counts}" if summary.count else "no sites"


def list_problem_lines(sites: Iterable[Site], limit: int = 20) -> list[str]:
    """Describe the problems of sites, the most serious first. Sites with the same problem share a line."""
    names = group_pairs(((problem.status, problem.text), site.name) for site in sites for problem in site.problems)
    ranked = sorted(names, key=lambda key: (STATUSES.index(key[0]), -len(names[key])))
    lines = [f"{abbreviate_names(names[key])}: {key[1]}" for key in ranked[:limit]]
    more = f"and {len(ranked) - limit:,} more; `collect sites show NAME` has all problems of a site"
    return [*lines, more] if len(ranked) > limit else lines


def describe_task_state(task: SiteTask) -> str:
    """Return the state of a task at a site, or "pausing" if the site has not fetched a pause yet."""
    return "pausing" if task.paused and task.state not in ("paused", "refused") else task.state


def list_backlog_losses(sites: Iterable[Site], task_ids: Collection[str]) -> list[Loss]:
    """List the rows that would stay undelivered if the sites no longer ran these tasks.

    A site that is out of reach may have collected any number of rows since its last report.
    """
    losses = []
    for site in sites:
        is_silent = site.state != "online" and site.last_seen is not None
        for task in site.tasks:
            if task.task in task_ids and (is_silent or task.backlog_records):
                cause = "is out of reach, and may have" if is_silent else "has"
                losses.append(
                    Loss(
                        effect=f"the site {site.name} {cause} undelivered rows of {task.name}, which would stay in "
                        "its backlog and not reach the sink",
                        rows=None if is_silent else task.backlog_records,
                        alternative=f"wait until `collect sites show {site.name}` shows it online without a backlog",
                    )
                )
    return losses


def explain_site_runs(name: str) -> str:
    """Say why the main mesh has no runs and no cursor of the task `name`, which has `sites`."""
    remedy = f"`collect show {name}` shows how far each is; for more, run this command there with --tenant upstream"
    return f"each site keeps its own runs and cursor of {name}; {remedy}"
