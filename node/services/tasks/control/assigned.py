"""Lets a site create and change the tasks that its main mesh has assigned. These calls reach no other task."""

import msgspec

from collect_node.schema.tasks import ErrorEntry, Task
from node.base.calls import ChangeAssignedTask, CreateAssignedTask, ListAssignedTasks, handles
from node.base.problems import build_not_found, build_refusal
from node.replication_slots import SourceReleases
from node.service import ServiceHost
from node.services.tasks.control.changer import ControlTask
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.create.submit import TaskSubmits
from node.services.tasks.queries.listing import TaskLists, TaskSelector
from node.services.tasks.queries.read import ReadErrors
from node.services.tasks.storage.replicas import ReadTask, Replicas, TaskRef
from node.spec.check import CheckedSpec
from node.spec.diff_tasks import is_diff_task_name
from node.spec.effective import decode_spec
from node.spec.tenant_grants import UPSTREAM
from plugins.catalog.capabilities import BUFFER_SINK


class AssignedTaskCalls:
    def __init__(self, host: ServiceHost, replicas: Replicas, submits: TaskSubmits, lists: TaskLists) -> None:
        self._host = host
        self._replicas = replicas
        self._submits = submits
        self._lists = lists

    def _is_assigned(self, task: Task) -> bool:
        is_here = task.spec.get("placement", {}).get("nodes") == [self._host.core.me]
        is_buffered = task.tenant == UPSTREAM and task.spec["sink"][0]["plugin"] == BUFFER_SINK
        return is_here and is_buffered and not is_diff_task_name(task.name)

    @handles
    async def _list_tasks(self, _: ListAssignedTasks) -> list[tuple[Task, ErrorEntry | None]]:
        tasks = list[Task]()
        cursor = None
        while True:
            page = await self._lists.fetch_page(TaskSelector(tenant=UPSTREAM), limit=500, cursor=cursor)
            if page.partial:
                raise build_refusal(503, "no-replica", "some tasks of this site's own mesh cannot be read now")
            tasks += filter(self._is_assigned, page.items)
            if (cursor := page.next) is None:
                return [(task, await self._find_error(task)) for task in tasks]

    async def _find_error(self, task: Task) -> ErrorEntry | None:
        """Return the first error of the current run. Dead letters do not count."""
        if not (task.last_error or task.reason_code == "retrying"):
            return None
        errors = await self._replicas.read_about(TaskRef(task.id), ReadErrors)
        error = next((entry for entry in errors if entry.attempt or entry.step == "run"), None)
        if error is not None and error.step == "run" and task.run is not None:
            error.code = task.run.error_code or error.code
        return error

    @handles
    async def _create_task(self, call: CreateAssignedTask) -> Task:
        spec = decode_spec(call.spec)
        checked = CheckedSpec(call.spec, UPSTREAM, spec.name, spec)
        return (await self._submits.submit_tasks([checked], key=call.key, durability=None, confirmed=True)).tasks[0]

    @handles
    async def _change_task(self, call: ChangeAssignedTask) -> Task:
        slot = (await self._replicas.find_task_id(TaskRef(call.id))).slot
        if not self._is_assigned(before := await self._replicas.read(slot, ReadTask(call.id))):
            raise build_not_found(f"task {call.id} was not assigned by the main mesh")
        options = msgspec.convert({**call.options, "confirmed": True}, ControlOptions)  # the main mesh has asked
        task = await self._replicas.write(slot, ControlTask(call.id, call.action, options, call.key))
        task.warnings = await SourceReleases(self._host).settle_source("replace", before, task)
        return task
