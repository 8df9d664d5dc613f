"""Exports and imports tasks with their history, for `collect move` and `collect restore`."""

import asyncio
import base64
import uuid
from typing import Any

from aiohttp import web

from collect_node.schema.backup import MAX_HISTORY, ImportRequest, ImportResult, TaskHistory
from node.api.request import check_parameters, read_table, ref_of, tenant_of
from node.api.response import json_answer
from node.api.route import TENANT, Route, part
from node.clock import wall_ms
from node.core import user_facts
from node.core.history import History
from node.core.user_facts import FactOf
from node.problems import Refused, count_errors, refuse
from node.service import Host
from node.services.tasks.router import TaskRouter
from node.services.tasks.write import require_disks
from node.spec.problems import InvalidSpec
from sharding.ids import parse
from state import facts as model
from state import merge
from state.snapshot import Kept
from state.storage.archive import packed, unpacked


class Histories:
    def __init__(self, host: Host, router: TaskRouter) -> None:
        self._host, self._core, self._router = host, host.core, router
        self.operations = {"task-history": self._read, "import": self._write}

    async def export(self, ref: str, tenant: str | None) -> TaskHistory:
        task = parse((await self._router.get(ref, tenant=tenant)).id)
        assert task is not None
        data = await self._router.ask_slot(
            task.slot, "task-history", {"slot": task.slot, "batch": task.batch}
        )
        return TaskHistory.from_bytes(str(task), data)

    async def take(self, given: TaskHistory, request: ImportRequest) -> ImportResult:
        try:
            return ImportResult(given.task, await self._take(given, request))
        except InvalidSpec as error:
            return ImportResult(given.task, "refused", count_errors(error.items, "the task"))
        except Refused as refused:
            return ImportResult(given.task, "refused", refused.problem.detail)
        except ValueError as error:
            return ImportResult(given.task, "refused", str(error))

    async def _take(self, given: TaskHistory, request: ImportRequest) -> Any:
        if (task := parse(given.task)) is None:
            raise ValueError("this is not a task id")
        data = base64.b64decode(given.facts)
        history = History(task.slot, task.batch, unpacked(data))
        entry, roots = history.entry, self._host.health.roots
        if missing := sorted(entry.roots.keys() - roots.keys()):
            raise ValueError(f"this node has no root {missing[0]}; declare [roots.{missing[0]}] in node.toml")
        named = entry.name and await self._router.home_regions.named(
            entry.name, entry.tenant, self._router.ask_slot
        )
        if named and named != history.id:
            return "differs"
        if request.check and not named:
            await self._check(history)
        arguments = {
            "slot": task.slot, "batch": task.batch, "facts": data, "plan": request.plan, "pause": not request.resume,
            "origin": self._core.me, "roots": {name: roots[name][1] for name in entry.roots},
        }  # fmt: skip
        return await self._router.ask_slot(task.slot, "import", arguments, write=True)

    async def _check(self, history: History) -> None:
        task = history.task().effective
        if task.spec.isolated and task.spec.tenant not in self._host.quotas.tenants:
            raise ValueError(f"it lacks the tenant; run `collect tenant create {task.spec.tenant}` there")
        checked = self._router.checker().check_line(task.raw)
        if checked.spec.isolated != task.spec.isolated:
            raise ValueError(
                "it isolates the tenant, and this task is not isolated; submit the task there instead"
            )
        await self._router.admit([checked])

    # ---- on a replica of the slot

    def _known(self, slot: int, batch: str) -> History | None:
        ledger = self._host.driver.compactor.read(slot, batch) or self._core.replicator.ledger(slot)
        try:
            return History(slot, batch, ledger.facts()) if batch in ledger.batches else None
        except ValueError:
            return None

    async def _read(self, arguments: dict[str, Any]) -> bytes:
        history = self._known(arguments["slot"], arguments["batch"])
        if history is None:
            raise refuse(404, "not-found", "there is no such task")
        if history.entry.count > 1:
            raise refuse(
                409,
                "bulk",
                "the task is stored in bulk with others; cancel it, and submit it to the other mesh",
            )
        if len(data := packed(list(history.ledger.facts()))) > MAX_HISTORY:
            raise refuse(
                409, "long-history", f"the history of the task has more than {MAX_HISTORY >> 20} MiB"
            )
        return data

    async def _write(self, arguments: dict[str, Any]) -> str:
        """Returns the `result` of `Imported`."""
        self._host.health.check_intake()
        slot, batch = arguments["slot"], arguments["batch"]
        history, known = History(slot, batch, unpacked(arguments["facts"])), self._known(slot, batch)
        if known is not None and (known.count() or known.entry.count > 1 or not known.same_submit(history)):
            return "exists" if known.includes(history) else "differs"
        if not arguments["plan"]:
            self._host.driver.compactor.unarchive(slot, batch)
            require_disks(await self._host.driver.write(slot, self._facts(history, known, arguments)), None)
        return "imported"

    def _facts(self, history: History, deleted: History | None, arguments: dict[str, Any]) -> list[FactOf]:
        """`deleted`: what this mesh remembers of the task. The task comes back with the runs of both histories."""
        history.for_every_writer()
        paused = [task.id.place for task in history.unfinished() if arguments["pause"] or task.desired.paused]
        there = (
            {fact.key for fact in deleted.ledger.facts() if fact.key[0] not in "rpq"} if deleted else set()
        )
        if deleted is not None:
            task = history.task()
            cancelled_at, request = task.desired.cancelled_at, task.next_request()
            history.ledger.unarchive(deleted.ledger.facts())
            self._wish(history, [0], "undelete", {"cancelled_at": cancelled_at, "paused": bool(paused)})
            if request is not None and not task.cancelled(request):
                self._continue(history, request)
        elif paused:
            self._wish(history, paused, "pause", {})
        facts = history.rewritten(self._core.writer, origin=arguments["origin"], roots=arguments["roots"])
        new = {
            fact[1]: fact for fact in facts if fact[1] not in there and not (deleted and fact[1][0] == "b")
        }
        # Facts may travel in several envelopes. Those that let the task run come last.
        return sorted(new.values(), key=lambda fact: "wb".find(fact[1][0]))

    def _continue(self, history: History, request: merge.Request) -> None:
        """If the deletion has cancelled this run, retry it. The end of a run cannot be undone."""
        task = history.task()
        run = task.facts.runs.get(request.run)
        if run is None or (fact := merge.run_fact(run.facts)) is None or fact.state != "cancelled":
            return
        replays = request.kind == "letters"
        kind, arguments = ("letters", request.arguments) if replays else ("retry", {"origin": request.run})
        name = user_facts.run_name(
            kind, task.tenant, f"{task.id}|{request.run}",
            now_ms=wall_ms(), revision=task.desired.revision + 1, known=task.facts.runs,
        )  # fmt: skip
        self._wish(history, [0], kind, arguments, name)

    def _wish(
        self, history: History, indices: list[int], kind: str, arguments: dict[str, Any], run: str = ""
    ) -> None:
        _, key, wish = user_facts.wish(
            history.ledger, history.id.batch, indices, kind,
            writer=self._core.writer, key=uuid.uuid4().hex, now_ms=wall_ms(), arguments=arguments, run=run,
        )  # fmt: skip
        history.ledger.unarchive([Kept(key, model.encode(wish))])


async def read_task_history(request: web.Request) -> web.Response:
    check_parameters(request, "tenant")
    return json_answer(await part(request, Histories).export(ref_of(request), tenant_of(request)))


async def import_tasks(request: web.Request) -> web.Response:
    """The answer says what became of each history. A task that exists is never changed."""
    check_parameters(request)
    body, _ = await read_table(request.clone(client_max_size=2 * MAX_HISTORY), ImportRequest)
    histories = part(request, Histories)
    return json_answer(await asyncio.gather(*(histories.take(given, body) for given in body.histories)))


ROUTES = (
    Route(
        method="GET", path="/v1/tasks/{id}/history", handler=read_task_history, name="read_task_history", tag="backup",
        role="admin", about="A task with its runs, cursor, coverage and dead letters, for another mesh.",
        parameters=(TENANT,), answers={200: TaskHistory}, problems=(404, 409, 503),
    ),
    Route(
        method="POST", path="/v1/imports", handler=import_tasks, name="import_tasks", tag="backup", role="admin",
        about="Create tasks from their histories.",
        body=ImportRequest, answers={200: list[ImportResult]}, problems=(422,),
    ),
)  # fmt: skip
