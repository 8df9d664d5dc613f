"""Turns the actions of users on a task with `sites` into commands. The sites fetch them with their assignments."""

from collections.abc import Mapping

import msgspec

from collect_node.schema.connections import ConnectionInfo
from node.base.problems import build_refusal
from node.core.task_view import TaskReader
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.runs import extract_retry_policy, require_replayable_source
from node.services.tasks.create.losses import TaskLosses
from node.services.tasks.queries.site_summaries import AT_THE_SITE, build_site_refusal
from node.services.tasks.storage.store import name_run
from node.spec.connections import rebind_spec
from plugins.catalog.registry import Registry
from state.commands import AbandonRun, ChangeRetryPolicy, Command, CommandSites, ReplaceSpec, StartRun

_REMEDIES = {
    "backfill": "change its [range] with `collect task apply`, and then run it",
    "cancel-run": "`collect task pause TASK --site SITE` interrupts its run there",
    "state": "`collect run TASK --full-refresh` starts it over, at all sites or with --site at one",
}


def list_site_commands(
    reader: TaskReader,
    action: str,
    options: ControlOptions,
    run_key: str,
    registry: Registry,
    connections: Mapping[str, ConnectionInfo],
) -> list[Command]:
    """List the commands for the sites of a task. A run or a retry at all sites also ends a cancel. Raises Refused."""
    spec = reader.effective.current
    commands = list[Command]()
    if action == "cancel" or spec.sites is None:
        raise build_refusal(409, "at-sites", "only run, pause, resume and retry of a task with `sites` take a site")

    command = _build_site_command(action, options)
    if command.action == "refresh":
        require_replayable_source(spec, registry)
    if command.action == "reload":
        obstacle = TaskLosses(reader, registry).explain_site_reload_obstacle()
        if obstacle:
            raise build_refusal(
                409,
                "no-reload",
                f"the task cannot be reloaded by key: {obstacle}; --full-refresh replaces the rows of the site",
            )

    if command.action == "refresh" and not options.site:  # the sink may follow its connection to another database
        rebound = msgspec.json.encode(rebind_spec(spec, connections, registry), order="deterministic")
        commands.append(ReplaceSpec(rebound))
    if policy := extract_retry_policy(options):
        if options.site:
            raise build_site_refusal("give one site another retry policy", "leave out the site, or the policy")
        commands.append(ChangeRetryPolicy(policy))

    is_cancelled = not reader.live_task.recurring
    if is_cancelled:
        if options.site:
            raise build_refusal(409, "over", "the task is cancelled; `collect run` starts it again at all sites")
        # The request for a run only ends the cancel. It is abandoned at once, because the sites do the runs.
        start = StartRun(name_run("run", reader, run_key))
        commands += [start, AbandonRun(start.run)]
    return [*commands, command]


def _build_site_command(action: str, options: ControlOptions) -> CommandSites:
    """Build the command for one site, or for all. Raises Refused for an action that only a site can carry out."""
    site = options.site or ""
    match action:
        case "pause" | "resume":
            return CommandSites(action, site)
        case "run":
            return _build_run_command(site, options)
        case "retry" if options.letters or options.codes or options.ids:
            raise build_site_refusal("select dead letters", f"replay all with --dead-letters, or {AT_THE_SITE}")
        case "retry":
            return CommandSites("replay" if options.dead_letters else "retry", site)
        case _:
            raise build_site_refusal("do this", _REMEDIES.get(action, AT_THE_SITE))


def _build_run_command(site: str, options: ControlOptions) -> CommandSites:
    """Build the command for `collect run` with these options. Raises Refused if they do not go together."""
    if options.reload:
        if options.full_refresh or options.streams or options.accept_new:
            raise build_refusal(409, "no-reload", "a reload concerns the whole task; give --reload without the others")
        return CommandSites("reload", site)

    if options.accept_new:
        if options.full_refresh or options.accept_sink:
            raise build_site_refusal("do both at once", "run the task with --accept-new first")
        return CommandSites("accept-new", site)

    if options.streams:
        if not options.full_refresh:
            raise build_refusal(409, "no-stream", "tables can only be selected for a full refresh")
        return CommandSites("refresh-streams", site, tuple(dict.fromkeys(options.streams)))

    if options.full_refresh:
        return CommandSites("refresh", site)
    return CommandSites("accept" if options.accept_sink else "run", site)
