"""Carries out an action on a replica: checks it, writes its commands, and describes the task after it.

`TaskChanger._list_commands` leads from each action to the file that knows its commands.
"""

import uuid
from collections.abc import Callable, Mapping

import msgspec

from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.losses import Loss
from collect_node.schema.sites import Site
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Task
from collect_node.site_status import list_backlog_losses
from node.base.calls import Call, CountUndelivered, handles
from node.base.problems import Refused, build_refusal, require_confirmation
from node.base.site_calls import ListSites
from node.core import user_facts
from node.core.task_view import TaskReader
from node.security.keyring import KeyRing
from node.services.tasks.control.cancel_run import list_cancel_commands, list_cancel_warnings
from node.services.tasks.control.cursors import set_cursor
from node.services.tasks.control.due_runs import list_future_warnings, start_due_runs
from node.services.tasks.control.edits import (
    MOVE_WARNING,
    RELOAD_WARNING,
    explain_start_over,
    list_stream_warnings,
    patch_spec,
    replace_spec,
    require_comparable_rules,
)
from node.services.tasks.control.letters import (
    build_replay_commands,
    check_replay,
    choose_discarded_letters,
    choose_letters,
    require_finished_run,
)
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.runs import (
    mark_run_verdict,
    reload_task,
    restart_task,
    retry_run,
    start_backfill,
    start_run,
)
from node.services.tasks.control.sites import list_site_commands
from node.services.tasks.control.states import list_state_commands
from node.services.tasks.control.targets import check_target_action
from node.services.tasks.create.losses import ReplacedCopies, TaskLosses
from node.services.tasks.create.repeated_days import list_repeated_days
from node.services.tasks.hosts.local_paths import HomeChange, PathLocator
from node.services.tasks.storage.diff_tasks import update_diff_tasks
from node.services.tasks.storage.store import TaskStore, describe_changed_task, explain_acceptance
from node.spec import credentials
from node.spec.diff_tasks import is_diff_task
from node.spec.effective import decode_spec
from node.spec.leftovers import list_leftover_warnings
from node.spec.tenant_grants import UPSTREAM
from plugins.catalog.registry import Registry
from sharding.ids import parse_task_id
from state.commands import Command, CommandSites, Delete, ReplaceSpec, ReplayLetters, StartRun

_COMMAND_KINDS = {
    "state": ("replace",),
    "backfill": ("run",),
    "cancel-run": ("abandon",),
    "restart": ("run",),
    "patch": ("priority", "limits", "retry-policy"),
    "retry": ("retry", "run", "letters", "retry-policy"),
}
"""The kinds of command that an action can write, if they are not simply its name."""
_SAME_WITH_SITES = ("pause", "resume", "cancel", "delete", "patch", "replace")
"""The actions that need no command of their own to reach all sites of a task."""


class ControlTask(Call[Task], name="control"):
    """Any node -> a replica: change one task. Answer: the task after the change; for delete, as it was before.

    `action`: run, pause, resume, cancel, cancel-run, retry, delete, discard, backfill, patch, replace, state, normal
    or unusual.
    """

    id: str
    action: str
    arguments: ControlOptions
    key: str
    if_match: int | None = None


class FindReplacedCopies(Call[ReplacedCopies | None], name="replaced-copies"):
    """Any node -> a replica: which copies would this change replace? Answer: see `TaskLosses.find_replaced_copies`."""

    id: str
    action: str
    arguments: ControlOptions


class TaskChanger:
    """Answers the calls of `TaskControls` for the slots that this node holds."""

    def __init__(
        self,
        store: TaskStore,
        registry: Registry,
        list_connections: Callable[[], Mapping[str, ConnectionInfo]],
        ring: KeyRing,
        locator: PathLocator,
    ) -> None:
        self._locator = locator
        self._ring = ring
        self._store = store
        self._registry = registry
        self._list_connections = list_connections

    @handles
    async def change_task(self, call: ControlTask) -> Task:
        """Check a change, write its commands, and describe the task after it. Raises Refused."""
        store = self._store
        store.health.require_disk_room()
        if (task_id := parse_task_id(call.id)) is not None:
            store.driver.compactor.restore_submission(task_id.slot, task_id.submission)
        reader = store.open_possibly_deleted_task(call.id)
        sites = await self._fetch_sites(reader, call.action)
        undelivered = await self._count_undelivered(reader, call)

        run_key = f"{reader.id}|{call.key}"
        if _is_repeated_request(reader, call):
            return describe_changed_task(reader, run_key)

        reader = store.open_task(call.id)
        _require_revision(reader, call.if_match)
        commands = self._list_commands(reader, call, run_key)
        before = reader.describe_task()
        if any(isinstance(command, ReplayLetters) for command in commands):
            check_replay(reader, self._registry)
        discarded = choose_discarded_letters(reader, call.arguments) if call.action == "discard" else None
        self._require_confirmation(reader, call.arguments, commands, sites, discarded, undelivered)
        if call.arguments.only_checks:
            return before

        facts = store.build_facts(reader.id, commands, call.key, who=call.arguments.who)
        if discarded is not None:
            facts = user_facts.build_erase_facts(
                reader.id, reader.facts, discarded, writer=store.core.writer, key=uuid.uuid4().hex
            )
        if facts:
            await store.write_facts(reader.id.slot, facts)
        # The diff tasks of a task are hidden tasks that compare its copy with its source. They follow its changes.
        if call.action in ("replace", "backfill", "resume", "delete") and not is_diff_task(reader.effective.spec):
            await update_diff_tasks(store, call.id, call.key)

        if call.action == "delete":
            before.warnings += [loss.effect for loss in list_backlog_losses(sites, {before.id})]
            return before
        task = describe_changed_task(store.open_possibly_deleted_task(call.id), run_key)  # it may be archived by now
        task.warnings += self._list_change_warnings(reader, call, before, commands)
        return task

    def _list_change_warnings(
        self, reader: TaskReader, call: ControlTask, before: Task, commands: list[Command]
    ) -> list[str]:
        """List the warnings about a run with --due or --accept-new, a cancelled run, or an edit."""
        if call.action == "cancel-run":
            return list_cancel_warnings(reader, commands)

        if call.arguments.due is not None:
            return list_future_warnings(reader, call.arguments.due)

        warnings: list[str] = []
        for command in commands:
            if isinstance(command, StartRun) and call.arguments.accept_new:
                obstacle = TaskLosses(reader, self._registry).explain_reload_obstacle(reader.effective.spec)
                warnings += explain_acceptance(command, reader, can_reload=not obstacle)

        if call.action == "replace":
            may_have_written = before.run is not None or "sites" in before.spec
            if may_have_written:
                earlier = msgspec.convert(before.spec, TaskSpec)
                warnings += list_leftover_warnings(earlier, decode_spec(call.arguments.spec), self._registry)
            warnings += self._list_edit_warnings(reader, before, commands, call.arguments)
        return warnings

    @handles
    async def _find_replaced_copies(self, call: FindReplacedCopies) -> ReplacedCopies | None:
        store = self._store
        reader = store.open_possibly_deleted_task(call.id)
        if reader.desired.deleted:
            return None
        try:
            commands = self._list_commands(reader, ControlTask(call.id, call.action, call.arguments, ""), "")
        except Refused:  # the change itself says what is wrong
            return None
        losses = TaskLosses(reader, self._registry)
        return losses.find_replaced_copies(commands, store.core.steward.eligibility, store.core.me)

    async def _fetch_sites(self, reader: TaskReader, action: str) -> list[Site]:
        """Return the sites of a task, if the action can take the task away from them."""
        if reader.effective.spec.sites is None or action not in ("delete", "replace"):
            return []
        return await self._store.driver.rpc.call_local(ListSites(tasks=[str(reader.id)]))

    async def _count_undelivered(self, reader: TaskReader, call: ControlTask) -> int | None:
        """Count the records that a deletion at a site would discard. None: the number is unknown."""
        if call.action != "delete" or call.arguments.confirmed or reader.submission.tenant != UPSTREAM:
            return 0
        nodes = reader.describe_task().spec.get("placement", {}).get("nodes", [])
        answers = await self._store.driver.rpc.call_all(nodes, CountUndelivered(str(reader.id)))
        return next(iter(answers.values()), 0)

    def _require_confirmation(
        self,
        reader: TaskReader,
        options: ControlOptions,
        commands: list[Command],
        sites: list[Site],
        discarded: set[str] | None,
        undelivered: int | None,
    ) -> None:
        if options.confirmed:
            return

        losses = TaskLosses(reader, self._registry)
        if discarded is None:
            listed = losses.list_losses(commands, sites, is_reload=options.reload)
        else:
            listed = losses.list_letter_losses(len(discarded))
        if move := self._plan_home_change(reader, options).move:
            cause = f"the edit moves {move} without copying files, so "
            listed = [Loss(effect=cause + loss.effect, tables=loss.tables, rows=loss.rows) for loss in listed]
        listed += list_repeated_days(reader, commands, self._registry)
        require_confirmation([*listed, *losses.list_buffer_losses(undelivered)], confirmed=False)

    def _plan_home_change(self, reader: TaskReader, options: ControlOptions) -> HomeChange:
        if options.home is None:  # the action is no edit
            return HomeChange()
        return self._locator.plan_change(reader, decode_spec(options.spec), options.home)

    def _list_edit_warnings(
        self, reader: TaskReader, before: Task, commands: list[Command], options: ControlOptions
    ) -> list[str]:
        spec = decode_spec(options.spec)
        edits = [command for command in commands if isinstance(command, ReplaceSpec)]
        warnings = []
        if move := self._plan_home_change(reader, options).move:
            warnings.append(MOVE_WARNING.format(move))
        elif any(edit.added_generations for edit in edits):
            warnings.append(explain_start_over(reader.effective.spec, spec, self._registry))
        elif any(edit.cursor is None for edit in edits):
            warnings.append(RELOAD_WARNING)
        elif before.run is not None or reader.effective.spec.sites is not None:
            warnings += list_stream_warnings(reader.effective.spec, spec, self._registry)
        return [*warnings, *credentials.list_credential_warnings(spec)]

    def _list_commands(self, reader: TaskReader, call: ControlTask, run_key: str) -> list[Command]:
        """List the commands that carry out the action. Raises Refused if the task's state does not allow it."""
        options = call.arguments
        state = reader.get_state()[0]
        check_target_action(reader.effective.spec, call.action, options)
        if options.spec:
            require_comparable_rules(reader.effective.spec, decode_spec(options.spec), self._registry)

        if options.due is not None:
            return start_due_runs(reader, options, run_key, self._registry)
        has_sites = reader.effective.spec.sites is not None
        if options.reload and call.action == "run" and not has_sites:
            return reload_task(reader, options, run_key, self._registry)
        if options.site or (has_sites and call.action not in _SAME_WITH_SITES):
            return list_site_commands(reader, call.action, options, run_key, self._registry, self._list_connections())

        match call.action:
            case "delete" if options.moved:
                return [Delete(moved=True)]
            case "pause" | "resume" | "cancel" | "delete":
                return list_state_commands(reader, call.action, state, run_key, whole_batch=options.whole_batch)
            case "cancel-run":
                return list_cancel_commands(reader, options.run or None)
            case "discard":  # `change_task` erases the dead letters without a command
                return []
            case _:
                return self._list_work_commands(reader, call.action, options, run_key)

    def _list_work_commands(
        self, reader: TaskReader, action: str, options: ControlOptions, run_key: str
    ) -> list[Command]:
        """List the commands of an action that starts a run, or changes the spec, the cursor or the mark of a run."""
        match action:
            case "backfill":
                return start_backfill(reader, options, run_key)
            case "run":
                return start_run(reader, options, run_key, self._registry, self._list_connections())
            case "retry" if options.letters or options.codes or options.ids or options.dead_letters:
                letters = choose_letters(reader, options)
                require_finished_run(reader, letters, self._registry)
                return build_replay_commands(reader, letters, run_key)
            case "retry":
                return retry_run(reader, options, run_key, self._registry)
            case "restart":  # only for the tasks of a site
                return restart_task(reader, options, run_key, self._registry, self._list_connections())
            case "patch":
                return list(patch_spec(options))
            case "replace":
                change = self._plan_home_change(reader, options)
                edit = replace_spec(reader, options, run_key, self._registry, self._ring, moves=bool(change.move))
                return [*edit, *change.commands]
            case "state":
                return [set_cursor(reader, options, self._registry, self._list_connections())]
            case "normal" | "unusual":
                return [mark_run_verdict(reader, action, options.run or None)]
            case _:
                raise build_refusal(400, "action", f"unknown action {action!r}")


def _is_repeated_request(reader: TaskReader, call: ControlTask) -> bool:
    """Check whether a request with the same idempotency key has already written a command of this action."""
    kinds = (*_COMMAND_KINDS.get(call.action, (call.action,)), CommandSites.kind)
    return any(
        user_facts.is_duplicate_command(reader.submission, kind, call.key, [reader.id.task_index]) for kind in kinds
    )


def _require_revision(reader: TaskReader, if_match: int | None) -> None:
    if if_match not in (None, reader.desired.revision):
        detail = f"the task is at revision {reader.desired.revision}, If-Match names {if_match}"
        raise build_refusal(412, "revision", f"{detail}; read it again and repeat the change")
