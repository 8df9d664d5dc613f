"""Turns the actions of users on a task with `sites` into commands. The sites fetch them with their assignments."""

from collect_node.schema.spec import TaskSpec
from node.problems import Refused, build_refusal
from node.services.tasks.control_options import ControlOptions
from state.commands import CommandSites

_AT_THE_SITE = "run that command at the site, on its own node"
_REMEDIES = {
    "backfill": "change its [range] with `collect task apply`, and then run it",
    "cancel-run": "`collect task pause TASK --site SITE` interrupts its run there",
    "state": "`collect run TASK --full-refresh` starts it over, at all sites or with --site at one",
}


def build_site_refusal(what: str, remedy: str = _AT_THE_SITE) -> Refused:
    return build_refusal(409, "at-sites", f"the task runs at sites, so this mesh cannot {what}; {remedy}")


def require_same_kind(before: TaskSpec, after: TaskSpec) -> None:
    """Refuse an edit that changes what the rows belong to: those that the task has written would have no owner."""
    if (before.targets and before.targets.key) != (after.targets and after.targets.key):
        reason = "[targets] cannot be added to a task or removed, and its key cannot change"
        raise build_refusal(409, "identity", f"{reason}; submit another task instead")
    if (before.sites is None) != (after.sites is None):
        raise build_refusal(
            409, "identity", "`sites` cannot be added to a task or removed; submit another task instead"
        )


def build_site_command(action: str, options: ControlOptions) -> CommandSites:
    """Build the command for one site, or for all. Raises Refused for an action that only a site can carry out."""
    site = options.site or ""
    match action:
        case "pause" | "resume":
            return CommandSites(action, site)
        case "run":
            return _build_run_command(site, options)
        case "retry" if options.letters or options.codes or options.ids:
            raise build_site_refusal("select dead letters", f"replay all with --dead-letters, or {_AT_THE_SITE}")
        case "retry":
            return CommandSites("replay" if options.dead_letters else "retry", site)
        case _:
            raise build_site_refusal("do this", _REMEDIES.get(action, _AT_THE_SITE))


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
