"""Says what a submit would do, without doing it."""

import datetime as dt
from collections.abc import Sequence

import msgspec

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Coverage, SubmitPlan, Task
from node.service import Host
from node.services.tasks.control import ANEW, identity
from node.services.tasks.router import TaskRouter
from node.services.tasks.submit import goes_on, name_taken, without_range
from node.spec.check import Checked
from node.spec.effective import lower_bound, wanted_ranges
from node.spec.problems import differences
from node.spec.schedule import first_start
from node.spec.sinks import destinations


class SubmitPlans:
    def __init__(self, host: Host, tasks: TaskRouter) -> None:
        self._host, self._tasks = host, tasks

    async def plan(self, specs: Sequence[Checked], *, force: bool) -> list[SubmitPlan]:
        """Raises Refused as a submit does, except for a task that has another spec."""
        await self._tasks.admit(specs)
        await self._check_name(specs[0])
        return [await self._plan(checked, force=force) for checked in specs]

    async def _check_name(self, checked: Checked) -> None:
        """Raises Refused if a task with `sinks` has the name of a task without, or the reverse."""
        name, several, _ = (checked.name or "").partition(".")
        if name:
            find = self._tasks.home_regions.named if several else self._tasks.home_regions.sinks
            if await find(name, checked.tenant, self._tasks.ask_slot):
                raise name_taken(name, several=bool(several))

    async def _plan(self, checked: Checked, *, force: bool) -> SubmitPlan:
        spec, folders = checked.spec, self._tasks.checker().plugins_for(checked.spec).context.folders
        found = SubmitPlan(
            name=checked.name,
            tenant=checked.tenant,
            sinks=destinations(spec, folders),
            warnings=[*self._tasks.roots.warnings(spec), *checked.hints],
        )
        known = await self._known(checked)
        collected = None if known is None or force else await self._tasks.coverage(known.id, tenant=None)
        if known is not None:
            self._compare(found, known, spec, force=force)
        elif spec.schedule is not None:
            found.runs_at = _text(first_start(spec, dt.datetime.now(dt.UTC)))
        if found.does in ("create", "run"):
            _add_extent(found, spec, collected)
        return found

    async def _known(self, checked: Checked) -> Task | None:
        """The task that has this name."""
        if checked.name is None:
            return None
        task = await self._tasks.home_regions.named(checked.name, checked.tenant, self._tasks.ask_slot)
        return None if task is None else await self._tasks.get(str(task), tenant=None)

    def _compare(self, found: SubmitPlan, known: Task, spec: TaskSpec, *, force: bool) -> None:
        before = msgspec.convert(known.spec, TaskSpec)
        found.task = known.id
        found.changes = differences(known.spec, {**msgspec.to_builtins(spec), "priority": spec.priority})
        if without_range(before) != without_range(spec):
            found.does = "refuse"
            if identity(before, self._host.registry) != identity(spec, self._host.registry):
                found.warnings.append(ANEW)
                found.anew = True
        else:
            found.does = "nothing" if goes_on(spec, known.state, force=force) else "run"


def _add_extent(found: SubmitPlan, spec: TaskSpec, collected: Coverage | None) -> None:
    """What the run would collect."""
    if spec.range is not None:
        covered = [] if collected is None else [(low, high) for low, high in collected.covered]
        found.ranges = wanted_ranges(spec, covered, force=False)
    elif spec.incremental is not None:
        found.since = lower_bound(spec, None if collected is None else collected.cursor)[0]


def _text(at: dt.datetime) -> str:
    return at.isoformat().replace("+00:00", "Z")
