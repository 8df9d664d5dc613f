"""The commands for sites: add, list, show, label and revoke them."""

import sys
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from collect_node import AsyncClient
from collect_node.plurals import abbreviate_names
from collect_node.schema.sites import Site, SiteTask
from collect_node.schema.tasks import Task
from collect_node.site_status import (
    describe_task_state,
    explain_site_runs,
    format_summary,
    list_problem_lines,
    sort_sites,
    summarize_sites,
)
from node.commands.cli.session import (
    DEFAULT_ENDPOINT,
    Endpoint,
    Flag,
    Output,
    RepeatedOption,
    Yes,
    call_mesh,
    complete_site_name,
    complete_task_name,
    send_confirmed,
)
from node.commands.terminal.failures import CommandError, UsageError, sanitize_text
from node.commands.terminal.inputs import ask_confirmation
from node.commands.terminal.output import (
    OutputFormat,
    format_pairs,
    format_table,
    print_item,
    print_items,
    print_result,
    print_warning,
    print_warnings,
    should_use_colour,
)
from node.spec.units import format_duration, format_size

MAX_ROWS = 100

Name = Annotated[str, Parameter(name="name", help="The site.", completer=complete_site_name)]
States = Annotated[
    tuple[Literal["invited", "online", "offline", "revoked"], ...], Parameter(negative="", show_default=False)
]


def add_site(
    name: str,
    /,
    *,
    label: RepeatedOption = (),
    tenant: str | None = None,
    expires: str | None = None,
    address: RepeatedOption = (),
    replace: Flag = False,
    yes: Yes = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Add a site, and print the command that starts it with its one-time token.

    A site is a node that only dials out to this mesh. It runs the tasks whose `sites` match its labels. For example:

        collect sites add hamburg --label kind=shop --label country=de

    Args:
        name: The name of the site. Sinks get it in the column _site.
        label: KEY=VALUE. Repeat it for several labels.
        tenant: The tenant whose tasks the site runs.
        expires: How long the token is valid, such as 30d. By default 7 days.
        address: The HTTPS address that the site dials, if it is not that of the nodes. Repeat it for several.
        replace: Give a new token to a site that has joined, to move it to a new computer. The old one is refused.
    """
    options: dict[str, Any] = {"tenant": tenant, "expires": expires, "urls": address, "replace": replace}
    labels = _parse_labels(label) or None
    invitation = call_mesh(
        endpoint, lambda client: send_confirmed(partial(client.add_site, name, labels=labels, **options), yes=yes)
    )
    if output != "table":
        row = {key: getattr(invitation, key) for key in ("token", "expires_at", "command")}
        print_result(invitation, [{"site": invitation.site.name, **row}], output)
    else:
        print(invitation.command, flush=True)
        notes = (
            f"run this command at the site {name}; the token works once, until {invitation.expires_at}",
            f"the site dials {', '.join(invitation.urls)}, and needs no open port",
            _describe_assignments(invitation.site),
            "add --allow-connection NAME for each connection of the site that its tasks may read",
        )
        print("\n".join(map(sanitize_text, notes)), file=sys.stderr)
    print_warnings(invitation.warnings)


def list_sites(
    *,
    state: States = (),
    label: RepeatedOption = (),
    task: Annotated[str | None, Parameter(completer=complete_task_name)] = None,
    problems: Flag = False,
    tenant: str | None = None,
    limit: int = MAX_ROWS,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """List the sites, those with problems first. `collect sites` does the same.

    For each site, it shows when it was last seen, its backlog, and the age of its data. For example:

        collect sites list
        collect sites list --label kind=shop --problems
        collect sites list --state offline -o json

    Args:
        state: Only sites in this state. Repeat it for several states.
        label: Only sites with this label, as KEY=VALUE. If you repeat it, a site must have all of them.
        task: Only the sites that run this task, with the figures of that task.
        problems: Only sites that have a problem.
        tenant: Only sites of this tenant.
        limit: The most rows in the table; 0 shows all. The other formats always have all sites.
    """
    if limit < 0:
        raise UsageError("--limit must not be negative; 0 shows all sites")

    labels = _parse_labels(label)
    sites = call_mesh(endpoint, lambda client: client.list_sites(task=task, label=labels, tenant=tenant))
    if state:
        sites = [site for site in sites if site.state in state]
    if problems:
        sites = [site for site in sites if site.problems]

    is_filtered = any((state, label, task, problems, tenant))
    if sites or output != "table":
        print_sites(sites, output, of_task=task is not None, limit=limit)
    elif is_filtered:
        print("no site matches")
    else:
        print("this mesh has no sites; `collect sites add NAME` adds one")


def show_site(name: Name, /, *, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT) -> None:
    """Show a site, each of its tasks, and its problems.

    For example:

        collect sites show hamburg
    """
    site = call_mesh(endpoint, lambda client: client.get_site(name))
    if output != "table":
        print_item(site, _build_full_row, output)
        return

    buffer = f"{format_size(site.buffer_bytes)} of {format_size(site.buffer_limit)}" if site.buffer_limit else None
    row = _build_site_row(site) | {"status": None if site.status == site.state else site.status, "buffer": buffer}
    more = {"address": site.address, "version": site.version, "added": site.created_at}
    print(format_pairs({"site": site.name, "state": site.state} | row | more, colour=should_use_colour()))

    rows = [{"task": task.name, **_build_task_cells(task)} for task in site.tasks]
    print(f"\n{format_table(rows, colour=should_use_colour()) if rows else _describe_assignments(site)}")
    if texts := [problem.text for problem in site.problems] or site.warnings:  # a revoked site has no problems
        print("", *map(sanitize_text, texts), sep="\n")


def label_site(
    name: Name,
    /,
    *labels: Annotated[str, Parameter(name="key=value")],
    remove: RepeatedOption = (),
    yes: Yes = False,
    output: Output = "table",
    endpoint: Endpoint = DEFAULT_ENDPOINT,
) -> None:
    """Set or remove labels of a site. It then starts and stops tasks accordingly.

    On a terminal, you are asked first if the site would lose a task. If it then has a backlog or is out of reach, a
    script needs --yes. For example:

        collect sites label hamburg size=large --remove country

    Args:
        labels: The labels to set. Other labels stay.
        remove: The key of a label to remove. Repeat it for several labels.
    """
    changes: dict[str, str | None] = {**dict.fromkeys(remove), **_parse_labels(labels)}
    if not changes:
        raise UsageError(f"name a label to set or to --remove, such as: collect sites label {name} kind=shop")

    async def list_lost_tasks(client: AsyncClient) -> list[str]:
        before = await client.get_site(name)
        if unknown := [key for key in remove if key not in before.labels]:
            known = _format_labels(before) or "none"
            raise UsageError(sanitize_text(f"{name} has no label with the key {unknown[0]!r}; its labels: {known}"))
        after = before.labels | changes
        selectors = {task.name: (await client.get_task(task.task)).spec["sites"] for task in before.tasks}
        return [task for task, wanted in selectors.items() if not wanted.items() <= after.items()]

    if lost := call_mesh(endpoint, list_lost_tasks):
        confirm_unassignment(lost, [name], yes=yes)
    site = call_mesh(endpoint, lambda client: send_confirmed(partial(client.relabel_site, name, changes), yes=yes))
    if output == "table":
        print(sanitize_text(f"{site.name}: {_format_labels(site) or 'no labels'}; {_describe_assignments(site)}"))
    else:
        print_item(site, _build_full_row, output)


def revoke_site(
    name: Name, /, *, yes: Yes = False, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT
) -> None:
    """Refuse a site from now on. The rows that it has delivered stay.

    The site pauses its tasks, but keeps its buffer and its replication slots. To let it join again, run
    `collect sites add` with the same name. For example:

        collect sites revoke hamburg
    """
    if not yes and sys.stdin.isatty():
        ask_confirmation(f"revoke {name}?")
    site = call_mesh(endpoint, lambda client: send_confirmed(partial(client.revoke_site, name), yes=yes))
    if output == "table":
        print(f"{site.name} is revoked; the rows that it has delivered stay")
    else:
        print_item(site, _build_full_row, output)


def _parse_labels(pairs: Iterable[str]) -> dict[str, str]:
    labels: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not (key and equals):
            raise UsageError(f"{pair!r} is not a label: write KEY=VALUE, such as kind=shop")
        if labels.setdefault(key, value) != value:
            raise UsageError(f"the label {key!r} is given twice, but a site has only one value for each key")
    return labels


def _describe_assignments(site: Site) -> str:
    if site.state == "revoked":
        return "it is revoked, and gets no tasks"
    names = ", ".join(task.name for task in site.tasks)
    return f"its tasks: {names}" if names else "no task matches its labels yet; see `sites` in the task file"


# ---- for the commands about tasks too


def print_sites(sites: Sequence[Site], output: OutputFormat, *, of_task: bool, limit: int = MAX_ROWS) -> None:
    """Print a row for each site, then their problems and a summary. `of_task`: all run the same task."""
    sites = sort_sites(sites)
    if output != "table":
        print_items(sites, _build_full_row, output)
        return

    rows = []
    for site in sites[: limit or None]:
        if of_task:  # a task with `sinks` has a row for each
            head = {"site": site.name, "status": site.status, "last seen": _format_last_seen(site)}
            several = len(site.tasks) > 1
            rows += [
                head | {"task": site_task.name if several else None} | _build_task_cells(site_task)
                for site_task in site.tasks
            ]
        else:
            rows.append(_build_site_row(site))
    print(format_table(rows, colour=should_use_colour()))
    if 0 < limit < len(sites):
        command = f"collect sites list --task {sites[0].tasks[0].name} --limit 0" if of_task else "--limit 0"
        print(f"and {len(sites) - limit:,} more; `{command}` shows all")

    if lines := list_problem_lines(sites):
        print("", *map(sanitize_text, lines), sep="\n")
    summary = summarize_sites(sites)
    backlog = _format_backlog(summary.backlog_records, summary.backlog_bytes)
    print(f"\n{format_summary(summary)}" + (f"; backlog {backlog}" if summary.backlog_bytes else ""))


async def fetch_site_summaries(client: AsyncClient, tasks: Iterable[Task]) -> None:
    """Add the state of their sites to tasks with `sites`. The answer to a change lacks it."""
    for task in tasks:
        if "sites" in task.spec:
            read = await client.get_task(task.id)
            task.sites = read.sites
            task.warnings = list(dict.fromkeys([*task.warnings, *read.warnings]))


def confirm_unassignment(tasks: Sequence[str], sites: Sequence[str], *, yes: bool) -> None:
    """Warn that sites are about to lose tasks, and ask on a terminal. The node itself asks about their backlog."""
    print_warning(
        f"{abbreviate_names(sites)} will no longer run {abbreviate_names(tasks)}; "
        "a site then drops the replication slot of such a task, unless it has undelivered rows"
    )
    if not yes and sys.stdin.isatty():
        ask_confirmation("", prompt="continue?")


def require_local_runs(task: Task) -> None:
    """Refuse to show the runs or the cursor of a task with `sites`. They would seem to be empty."""
    if "sites" in task.spec:
        raise CommandError(sanitize_text(explain_site_runs(task.name or task.id)))


def refuse_waiting(name: str, remedy: str = "leave out --wait; ") -> UsageError:
    """Build the error for a command that would wait for the run of a task with `sites`."""
    reason = f"{name} runs at its sites, each at its own pace, so there is no run to wait for"
    return UsageError(sanitize_text(f"{reason}; {remedy}`collect show {name}` and `collect top` show how far each is"))


def _build_site_row(site: Site) -> dict[str, Any]:
    buffer = f"{site.buffer_bytes / site.buffer_limit:.0%}" if site.buffer_limit else None
    dead_letters = sum(task.dead_letters for task in site.tasks)
    return {
        "site": site.name,
        "tenant": None if site.tenant == "default" else site.tenant,
        "status": site.status,
        "last seen": _format_last_seen(site),
        "tasks": len(site.tasks),
        "backlog": _format_backlog(site.backlog_records, site.backlog_bytes),
        "data age": _format_age(site.data_age),
        "buffer": buffer,
        "dead letters": dead_letters or None,
        "labels": _format_labels(site) or None,
    }


def _build_task_cells(task: SiteTask) -> dict[str, Any]:
    return {
        "task state": describe_task_state(task),
        "backlog": _format_backlog(task.backlog_records, task.backlog_bytes),
        "data age": _format_age(task.data_age),
        "delivered": task.delivered_records,
        "dead letters": task.dead_letters or None,
    }


def _build_full_row(site: Site) -> dict[str, Any]:
    names = ("tenant", "state", "status", "last_seen", "backlog_records", "backlog_bytes", "data_age", "buffer_bytes")
    fields = {name: getattr(site, name) for name in (*names, "buffer_limit", "labels")}
    return {
        "site": site.name,
        **fields,
        "tasks": [task.name for task in site.tasks],
        "dead_letters": sum(task.dead_letters for task in site.tasks),
        "problems": [problem.text for problem in site.problems],
    }


def _format_labels(site: Site) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(site.labels.items()))


def _format_last_seen(site: Site) -> str:
    if site.last_seen is None:
        return "never"
    return f"{_format_age((datetime.now(UTC) - datetime.fromisoformat(site.last_seen)).total_seconds())} ago"


def _format_age(seconds: float | None) -> str:
    return "-" if seconds is None else format_duration(max(0, round(seconds)))


def _format_backlog(records: int, size: int) -> str:
    return f"{records:,} ({format_size(size)})" if records or size else "0"
