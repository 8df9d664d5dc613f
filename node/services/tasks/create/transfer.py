"""Exports and imports tasks with their history, for a move or a restore."""

import asyncio
import base64
import copy
import itertools
import uuid
from typing import Literal

import msgspec
from aiohttp import web

from collect_node.schema.backup import HISTORY_FORMAT, MAX_HISTORY, ImportRequest, ImportResult, TaskHistory
from collect_node.schema.tasks import Problem
from node.api.request import read_typed_body
from node.api.route import get, post
from node.base.calls import Call, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_not_found, build_refusal, summarize_problems
from node.core import user_facts
from node.core.history import SubmissionHistory
from node.core.scheduling.due_times import keep_due_time
from node.core.scheduling.run_start import find_run_definition
from node.core.scheduling.task import LiveTask
from node.core.user_facts import FactWrite
from node.service import ServiceHost
from node.services.tasks.create.submit import TaskSubmits
from node.services.tasks.hosts.path_index import MAX_INDEXED_TASKS
from node.services.tasks.storage.diff_tasks import update_diff_tasks
from node.services.tasks.storage.replicas import PathTask, ReadTask, Replicas
from node.services.tasks.storage.store import TaskStore, require_disks
from node.spec.check import CheckedSpec
from node.spec.connections import has_moved, make_connection_key
from node.spec.outside_plugins import find_plugin_references
from node.spec.problems import InvalidSpec
from sharding.ids import parse_task_id
from state import facts as model
from state import merge
from state.commands import (
    AbandonRun,
    Command,
    Home,
    Pause,
    ReplaceSpec,
    ReplayLetters,
    RetryRun,
    SetHome,
    StartRun,
    Undelete,
)
from state.envelope import Writer
from state.facts import MUTABLE_RUN_KINDS, FactKind
from state.snapshot import StoredFact
from state.storage.archive import compress_facts, decompress_facts

ImportOutcome = Literal["imported", "exists", "differs"]

_LAST_WRITTEN_KINDS = {FactKind.COMMAND: 1, FactKind.SUBMIT: 2}
"""The kinds of facts that let an imported task run, with their sort order. All other kinds are written first."""


class ReadTaskHistory(Call[bytes], name="task-history"):
    """Any node -> a replica in the home region. Answer: the facts of the submission, compressed."""

    slot: int
    submission: str = msgspec.field(name="batch")


class ImportTask(Call[ImportOutcome], name="import", kw_only=True):
    """Any node -> a replica: create a submission from its compressed facts. `plan`: change nothing."""

    slot: int
    submission: str = msgspec.field(name="batch")
    facts: bytes
    plan: bool
    pause: bool
    origin: str
    roots: dict[str, str]


class HistoryTransfer:
    tag = "backup"

    def __init__(self, host: ServiceHost, replicas: Replicas, submits: TaskSubmits) -> None:
        self._host = host
        self._core = host.core
        self._replicas = replicas
        self._submits = submits

    @get("/v1/tasks/{id}/history", role="admin", problems=(404, 409, 503))
    async def read_task_history(self, task: PathTask) -> TaskHistory:
        """Export a task with its runs, cursor, coverage and dead letters, for another mesh."""
        task_id = await self._replicas.find_task_id(task)
        await self._replicas.read(task_id.slot, ReadTask(str(task_id)))  # refuses a deleted task
        facts = await self._replicas.read(
            task_id.slot, ReadTaskHistory(task_id.slot, task_id.submission), home_only=True
        )
        return TaskHistory.from_bytes(str(task_id), facts)

    @post("/v1/imports", role="admin", body=ImportRequest, problems=(422, 503), destroys=False)
    async def import_tasks(self, request: web.Request) -> list[ImportResult]:
        """Create tasks from their histories. The answer says what became of each. An existing task is never changed."""
        body, _ = await read_typed_body(request.clone(client_max_size=2 * MAX_HISTORY), ImportRequest)
        return await asyncio.gather(*(self._try_import_history(request, history, body) for history in body.histories))

    async def _try_import_history(self, request: web.Request, given: TaskHistory, body: ImportRequest) -> ImportResult:
        try:
            return ImportResult(given.task, await self._import_history(given, body))
        except InvalidSpec as error:
            forwarded = await self._forward_import(request, given, body)
            return forwarded or ImportResult(given.task, "refused", summarize_problems(error.items, "the task"))
        except (Refused, ValueError) as error:
            return ImportResult(given.task, "refused", str(error))

    async def _forward_import(
        self, request: web.Request, given: TaskHistory, body: ImportRequest
    ) -> ImportResult | None:
        """Have a node with the plugins of one task import it. Returns None if no node has more than this one.

        Each history is forwarded by itself, because the tasks of a request may need different nodes.
        """
        task_file = body.spec or msgspec.json.decode(_decode_history(given).build_task().effective.raw)
        plugin_nodes = self._submits.plugin_nodes
        choice = plugin_nodes.choose_nodes(find_plugin_references(task_file))
        if choice is None:
            return None

        single = msgspec.json.encode(msgspec.structs.replace(body, histories=[given]))
        answer = await plugin_nodes.fetch_response(request, single, choice)
        if answer.status != 200:
            raise Refused(msgspec.json.decode(answer.body, type=Problem))
        return msgspec.json.decode(answer.body, type=list[ImportResult])[0]

    async def _import_history(self, given: TaskHistory, request: ImportRequest) -> ImportOutcome:
        """Check a history, with the new spec of the request if any, and have a replica store it.

        Raises Refused, InvalidSpec and ValueError.
        """
        history = _decode_history(given)
        task = history.id
        data = base64.b64decode(given.facts)
        entry = history.submission
        if request.spec is not None:
            task_file = copy.deepcopy(request.spec)
            modes = self._submits.build_default_modes(self._submits.build_checker())
            if modes.lacks_mode(task_file):
                await modes.choose_mode(task_file, msgspec.to_builtins(history.build_task().effective.spec))
            checked = await self._submits.check_replacement(task_file, None)
            _replace_definition(history, checked, writer=self._core.writer, start_over=request.start_over)
            data = compress_facts(list(history.ledger.iter_facts()))
            home = (await self._submits.homes.choose_home([checked], reserve=not request.plan)).home
        else:
            home = await self._choose_home(history, reserve=not request.plan)

        named = entry.name and await self._replicas.find_named_task(entry.name, entry.tenant)
        if named and named != history.id:
            return "differs"
        if request.check and not named:
            await self._check_task_runnable(history)

        call = ImportTask(
            slot=task.slot, submission=task.submission, facts=data, plan=request.plan, pause=not request.resume,
            origin=home.node, roots=home.roots,
        )  # fmt: skip
        return await self._replicas.write(task.slot, call)

    async def _choose_home(self, history: SubmissionHistory, *, reserve: bool) -> Home:
        """Keep the task's folders if this mesh has them, or else choose as a submit does. Raises ValueError."""
        homes = self._submits.homes
        submission = history.submission
        tasks = [history.build_task(index) for index in itertools.islice(submission.present, MAX_INDEXED_TASKS)]
        roots = {name: folder for task in tasks for name, folder in task.home.roots.items()}
        here = homes.locator.build_home(self._core.me, roots)
        if missing := [name for name, folder in here.roots.items() if not folder]:
            raise ValueError(f"this node has no root {missing[0]}; declare [roots.{missing[0]}] in node.toml")
        if not roots:
            return here

        specs = [task.effective.spec for task in tasks]
        nodes = [self._core.me, *sorted(self._core.ownership.get_live_nodes())]
        holders = [node for node in nodes if homes.locator.build_home(node, roots).roots == roots]
        kept = homes.find_allowed_home(specs, here, holders)
        return kept or (await homes.choose_among_hosts(specs, here, reserve=reserve)).home

    async def _check_task_runnable(self, history: SubmissionHistory) -> None:
        task = history.build_task().effective
        if task.spec.isolated and task.spec.tenant not in self._host.quotas.tenants:
            raise ValueError(f"it lacks the tenant; run `collect tenant create {task.spec.tenant}` there")
        if history.build_task().submission.created_ms < self._host.settings.get_tenant_epoch(task.spec.tenant):
            raise ValueError("the task is older than the deletion of a tenant of that name; submit it there instead")
        checker = self._submits.build_checker()
        checked = await self._submits.check_queues[None].run_check(lambda: checker.check_line(task.raw))
        if checked.spec.isolated != task.spec.isolated:
            raise ValueError("it isolates the tenant, and this task is not isolated; submit the task there instead")
        await self._submits.admit_tasks([checked])

    # ---- on a replica of the slot

    def _load_history(self, slot: int, submission: str) -> SubmissionHistory | None:
        ledger = self._host.driver.compactor.read_archived(slot, submission) or self._core.replicator.ensure_ledger(
            slot
        )
        try:
            return (
                SubmissionHistory(slot, submission, ledger.iter_facts()) if submission in ledger.submissions else None
            )
        except ValueError:
            return None

    @handles
    async def _read_history(self, call: ReadTaskHistory) -> bytes:
        history = self._load_history(call.slot, call.submission)
        if history is None:
            raise build_not_found("there is no such task")
        if history.submission.count > 1:
            raise build_refusal(
                409, "bulk", "the task is stored in bulk with others; cancel it, and submit it to the other mesh"
            )
        if len(data := compress_facts(list(history.ledger.iter_facts()))) > MAX_HISTORY:
            raise build_refusal(409, "long-history", f"the history of the task has more than {MAX_HISTORY >> 20} MiB")
        return data

    @handles
    async def _write_history(self, call: ImportTask) -> ImportOutcome:
        self._host.health.require_disk_room()
        slot = call.slot
        submission = call.submission
        history = SubmissionHistory(slot, submission, decompress_facts(call.facts))

        known = self._load_history(slot, submission)
        if known is not None and (
            known.count_tasks() or known.submission.count > 1 or not known.has_same_submit(history)
        ):
            return "exists" if known.is_superset(history) else "differs"
        if not call.plan:
            self._host.driver.compactor.restore_submission(slot, submission)
            require_disks(await self._host.driver.write_facts(slot, self._build_facts(history, known, call)), None)
            if history.submission.name and not call.pause:  # otherwise when it is resumed
                await update_diff_tasks(TaskStore(self._host), str(history.id), uuid.uuid4().hex)
        return "imported"

    def _build_facts(
        self, history: SubmissionHistory, deleted: SubmissionHistory | None, call: ImportTask
    ) -> list[FactWrite]:
        """Build the facts of an import. `deleted`: what this mesh remembers of the task; those runs come back too."""
        history.generalize_summaries()
        paused = [task.id.task_index for task in history.list_unfinished_tasks() if call.pause or task.desired.paused]

        existing_keys = set()
        if deleted is not None:
            # The key of a mutable fact says nothing about its content, so such a fact is always written.
            existing_keys = {fact.key for fact in deleted.ledger.iter_facts() if fact.key[0] not in MUTABLE_RUN_KINDS}
            task = history.build_task()
            cancelled_at = task.desired.cancelled_at
            request = task.find_next_request()
            history.ledger.restore_submission(deleted.ledger.iter_facts())
            self._add_command(history, [0], Undelete(cancelled_at, paused=bool(paused)))
            if request is not None and not task.is_cancelled(request):
                self._retry_cancelled_run(history, request)
        elif paused:
            self._add_command(history, paused, Pause())
        self._replace_run_if_connection_differs(history)

        # The home in the submit does not count if an edit has replaced it, or if this mesh keeps its own submit.
        moved = [
            index for index, facts in history.submission.tasks.items() if merge.merge_commands(facts.commands).home
        ]
        if call.roots and (moved or deleted is not None):
            self._add_command(history, moved or [0], SetHome(call.roots, call.origin))

        new = {}
        for fact in history.rewrite_facts(self._core.writer, origin=call.origin, roots=call.roots):
            _, key, _ = fact
            # A mesh that remembers the deleted task still has its submit.
            is_known = key in existing_keys or (deleted is not None and key[0] == FactKind.SUBMIT)
            if not is_known:
                new[key] = fact
        # Facts may travel in several envelopes. Those that let the task run come last.
        return sorted(new.values(), key=lambda fact: _LAST_WRITTEN_KINDS.get(fact[1][0], 0))

    def _replace_run_if_connection_differs(self, history: SubmissionHistory) -> None:
        """Start an interrupted full run again if a connection of its name leads to another database in this mesh.

        It would otherwise continue there at its old position. In the other modes, the job itself refuses to continue.
        """
        task = history.build_task()
        request = task.find_next_request()
        if request is None or request.kind == "letters" or task.is_cancelled(request) or history.submission.count > 1:
            return
        spec = find_run_definition(task, request.run).spec
        # A retry continues at the positions of its `origin`, even if it has not started yet.
        has_begun = request.run in task.facts.runs or request.origin
        if spec.mode != "full" or not has_begun:
            return

        connections = self._host.health.list_connections()
        tables = [table for table in (spec.source, *spec.sink) if "connection" in table]
        infos = [connections.get(make_connection_key(spec.tenant, table["connection"])) for table in tables]
        if any(info is None or has_moved(table, info) for table, info in zip(tables, infos, strict=True)):
            self._add_command(history, [0], AbandonRun(request.run))
            start = keep_due_time(task, StartRun(_name_next_run(task, "run", request)), request)
            self._add_command(history, [0], start)

    def _retry_cancelled_run(self, history: SubmissionHistory, request: merge.RunRequest) -> None:
        """If the deletion has cancelled this run, retry it. The end of a run cannot be undone."""
        task = history.build_task()
        run = task.facts.runs.get(request.run)
        if run is None or (fact := merge.pick_run_fact(run.facts)) is None or fact.state != "cancelled":
            return
        kind = "letters" if request.kind == "letters" else "retry"
        name = _name_next_run(task, kind, request)
        command = ReplayLetters(name, request.letters) if kind == "letters" else RetryRun(name, request.run)
        self._add_command(history, [0], command)

    def _add_command(self, history: SubmissionHistory, indices: list[int], command: Command) -> None:
        _add_command(history, indices, command, writer=self._core.writer, key=uuid.uuid4().hex)


def _decode_history(given: TaskHistory) -> SubmissionHistory:
    """Decode the history of a task. Raises ValueError."""
    if (task := parse_task_id(given.task)) is None:
        raise ValueError("this is not a task id")
    if given.format != HISTORY_FORMAT:
        raise ValueError(
            f"the history has format {given.format}, and this version of collect-node reads {HISTORY_FORMAT}; "
            "submit the task file instead"
        )
    return SubmissionHistory(task.slot, task.submission, decompress_facts(base64.b64decode(given.facts)))


def _replace_definition(history: SubmissionHistory, checked: CheckedSpec, *, writer: Writer, start_over: bool) -> None:
    """Give the task another spec. Its open run would keep the old one, so a retry continues in its place.

    The commands derive from the history, so a repeated import finds that the mesh has them. Raises ValueError.
    """
    if (checked.name, checked.tenant) != (
        history.submission.name,
        history.submission.tenant,
    ) or history.submission.count > 1:
        raise ValueError("the spec has another name or tenant than the task")
    task = history.build_task()
    request = task.find_next_request()
    commands: list[Command] = [ReplaceSpec(checked.data, added_generations=int(start_over), rescheduled=True)]
    if request is not None:
        commands.append(AbandonRun(request.run))
    if start_over:
        commands.append(StartRun(_name_next_run(task, "run", request), refreshes=task.effective.generation + 1))
    elif request is not None:
        commands.append(RetryRun(_name_next_run(task, "retry", request), request.run))
    for command in commands:
        _add_command(history, [0], command, writer=writer, key=f"handover-{task.desired.revision}")


def _add_command(history: SubmissionHistory, indices: list[int], command: Command, *, writer: Writer, key: str) -> None:
    _, fact_key, fact = user_facts.build_command_fact(
        history.ledger, history.id.submission, indices, command, writer=writer, key=key, now_ms=read_wall_ms()
    )
    history.ledger.restore_submission([StoredFact(fact_key, model.encode_fact(fact))])


def _name_next_run(task: LiveTask, kind: str, request: merge.RunRequest | None) -> str:
    """Name the run that takes the place of the requested one, or that follows the last."""
    replaced = request.run if request else ""
    return user_facts.derive_run_id(
        kind, task.tenant, f"{task.id}|{replaced}",
        now_ms=read_wall_ms(), revision=task.desired.revision + 1, known={*task.facts.runs, replaced},
    )  # fmt: skip
