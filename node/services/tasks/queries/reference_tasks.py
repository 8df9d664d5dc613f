"""Finds the tasks whose request a health check may repeat; see `node.core.scheduling.health_checks`.

The search reads the ledgers of the whole mesh, newest tasks first. So a node needs no success of its own, and nothing
has to be remembered while all is well.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from node.base.calls import FindReferenceTasks, ReferenceTask, TaskSearch, handles
from node.core.scheduling.health_checks import can_repeat_request, identify_workload
from node.core.scheduling.server_keys import derive_server_keys
from node.core.task_view import TaskReader
from node.runtime.task_index import run_paced
from node.services.tasks.queries.listing import SlotSearch, TaskLists

MAX_REFERENCES = 3
"""Several tasks are returned, because the record of one of them may have been deleted since."""
MAX_EXAMINED_TASKS = 5000
"""Succeeded tasks that one node looks at in one search."""


class Successes(msgspec.Struct):
    """The tasks that one node has found for a login at a server.

    Attributes:
        has_own: Whether the failing workload has had a success itself, even one that must not be repeated.
        own: The tasks of that workload whose request may be repeated.
        others: Such tasks of other workloads.

    """

    has_own: bool = False
    own: list[ReferenceTask] = []
    others: list[ReferenceTask] = []


class FindSuccessesInSlots(TaskSearch[Successes], name="successes-in-slots", kw_only=True):
    """Any node -> each node: search the succeeded tasks in these slots for those that `wanted` describes."""

    wanted: FindReferenceTasks


@dataclass(eq=False, repr=False)
class ReferenceTasks:
    lists: TaskLists
    search: SlotSearch

    @handles
    async def _find_reference_tasks(self, call: FindReferenceTasks) -> list[ReferenceTask]:
        # A batch is searched by its name first, because newer tasks may have buried its successes.
        answers = await self._search_mesh(call, batch=call.batch) if call.batch else []
        if not any(answer.has_own for answer in answers):
            answers = await self._search_mesh(call, batch=None)

        # A workload that has worked before is judged by its own requests alone. Its own endpoint may be down.
        if any(answer.has_own for answer in answers):
            references = [task for answer in answers for task in answer.own]
        else:
            references = [task for answer in answers for task in answer.others]
        return sorted(references, key=lambda task: task.created_ms, reverse=True)[:MAX_REFERENCES]

    async def _search_mesh(self, wanted: FindReferenceTasks, *, batch: str | None) -> list[Successes]:
        search = FindSuccessesInSlots(
            slots=[], limit=MAX_REFERENCES, state=("succeeded",), tenant=wanted.tenant, batch=batch, wanted=wanted
        )
        answers, _ = await self.lists.search_mesh(search)
        return answers

    @handles
    async def _find_in_slots(self, call: FindSuccessesInSlots) -> Successes:
        successes = Successes()
        await run_paced(self._add_successes(call, successes))
        return successes

    def _add_successes(self, call: FindSuccessesInSlots, successes: Successes) -> Iterator[None]:
        """Fill `successes`, and yield wherever other work may run."""
        examined = itertools.count(1)
        for reader in self.search.iter_newest_first(call):
            if reader is not None:
                _add_success(reader, call.wanted, successes)
                if len(successes.own) >= call.limit or next(examined) >= MAX_EXAMINED_TASKS:
                    return
            yield


def _add_success(reader: TaskReader, wanted: FindReferenceTasks, successes: Successes) -> None:
    """Add a task that has succeeded, if it has read from the wanted server with the wanted login."""
    spec = reader.effective.current
    if spec.targets is not None or spec.sites is not None:
        return
    source_key = next(key for key in derive_server_keys(wanted.tenant, spec) if key.side == "source")
    workload = identify_workload(reader.submission, spec)
    if (source_key.server, workload.login) != (wanted.server, wanted.login):
        return

    is_own = (workload.batch, workload.endpoint) == (wanted.batch, wanted.endpoint)
    if is_own:
        successes.has_own = True
    tasks = successes.own if is_own else successes.others
    if can_repeat_request(spec) and len(tasks) < MAX_REFERENCES:
        home = reader.home
        tasks.append(ReferenceTask(msgspec.json.encode(spec), home.roots, home.node, reader.submission.created_ms))
