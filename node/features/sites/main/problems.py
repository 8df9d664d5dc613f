"""Decides what is wrong with a site, and what to do about it. All views, metrics and alerts use the result."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.alerts import AlertExample, AlertGroup
from collect_node.schema.sites import OFFLINE_REMEDY, Site, SiteProblem, SiteTask, TaskReport
from collect_node.site_status import CRITICAL, PROBLEM_RULES, STATUSES
from node.features.sites.main.catalog import SiteTaskEntry

NEARLY_FULL = 0.8
"""The share of its buffer from which a site has a problem."""


def find_problems(site: Site, reports: dict[str, TaskReport], clones: Collection[str] = ()) -> list[SiteProblem]:
    """List the problems of a site, the most serious first.

    `reports`: by the id of the task. `clones`: the site's warnings that are about a clone.
    """
    if site.state == "revoked":
        return []
    problems = [SiteProblem(status="warning", text=text, is_clone=text in clones) for text in site.warnings]
    if site.state == "offline":
        problems.append(SiteProblem(status="offline", text=f"offline; {OFFLINE_REMEDY}"))
    problems += _check_buffer(site, reports)
    for task in site.tasks:
        if (report := reports.get(task.task)) is not None:
            for status, text in _check_task(task, report, is_full=site.buffer_full):
                problems.append(SiteProblem(status=status, text=insert_name(text, site.name), task=task.task))
    return sorted(problems, key=lambda problem: STATUSES.index(problem.status))


def insert_name(text: str, site: str) -> str:
    """Complete the commands in a site's text."""
    return text.replace("--site SITE", f"--site {site}")


def _check_buffer(site: Site, reports: dict[str, TaskReport]) -> Iterator[SiteProblem]:
    remedy = "restore the delivery, or raise upstream.buffer_size in the site's node.toml"
    if site.buffer_full:
        risks = (
            f"{task.name}: {text}"
            for task in site.tasks
            if task.task in reports and (text := reports[task.task].log_risk)
        )
        text = "; ".join(["the buffer is full, so collection has stopped", *risks, remedy])
        yield SiteProblem(status="buffer full", text=text)
    elif site.buffer_limit and site.buffer_bytes >= NEARLY_FULL * site.buffer_limit:
        text = f"the buffer is over {NEARLY_FULL * 100:.0f} % full, and collection stops when it is full; {remedy}"
        yield SiteProblem(status="buffer nearly full", text=text)


def _check_task(task: SiteTask, report: TaskReport, *, is_full: bool) -> Iterator[tuple[str, str]]:
    """Yield the status and the text of each problem. A paused task is not failing, but its buffer is delivered."""
    name = task.name
    backlog = report.backlog
    options = "--site SITE" + ("" if task.tenant == "default" else f" --tenant {task.tenant}")
    if backlog.blocked:
        yield "blocked", f"the delivery of {name} is blocked: {backlog.error}"
    elif backlog.error:
        yield "not delivering", f"the delivery of {name} fails, and the site keeps trying: {backlog.error}"

    if report.state == "refused":
        yield "refused", f"the site refuses {name}: {report.error}"
    # A full buffer is a problem of the whole site, which `_check_buffer` reports.
    elif (report.error or report.state == "failed") and not task.paused and report.code != "buffer-full":
        yield "failing", f"{name} is failing: {report.error or 'the site gives no reason'}"
    for text in report.stopped:
        yield "failing", f"{name}: {text}"

    if task.dead_letters:
        remedy = f"remove the cause, then run `collect task retry {name} --dead-letters {options}`"
        yield "dead letters", f"{name} has {format_count(task.dead_letters, 'dead letter')} at the site; {remedy}"
    for text in task.warnings:
        if not (is_full and text == report.log_risk):  # `_check_buffer` has named that one
            yield "warning", f"{name}: {text}"


def group_task_problems(sites: Iterable[Site], entries: Iterable[SiteTaskEntry]) -> Iterator[AlertGroup]:
    """Describe the problems by task, for the overview. A site that is paused or has not joined counts too."""
    names = defaultdict[str, dict[str, dict[str, None]]](lambda: defaultdict(dict))
    for site in sites:
        for task in site.tasks:
            statuses = [problem.status for problem in site.problems if problem.task in (None, task.task)]
            for status in statuses or ["paused" if task.paused else site.state]:
                names[task.task][status][site.name] = None

    for entry in entries:
        by_status = names.get(entry.id, {})
        texts = {
            status: f"{status}: {abbreviate_names(list(group))}"
            for status, group in by_status.items()
            if status != "online"
        }
        # "" stands for all sites.
        if entry.is_paused_at(""):
            texts.pop("paused", None)  # the state of the task says so
        elif not by_status:
            texts["unmatched"] = "no site matches its labels"
        for status, text in texts.items():
            yield AlertGroup(
                id=f"{entry.id} {status}",
                tenant=entry.spec.tenant,
                rule=PROBLEM_RULES.get(status, "site_warning"),
                cause=status,
                severity="critical" if status in CRITICAL else "warning",
                examples=[AlertExample(entry.name, text, entry.id)],
            )
