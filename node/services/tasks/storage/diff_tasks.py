"""Creates, changes and deletes the diff tasks of a task. They are in the slot of the task, so one replica has all."""

import hashlib

from node.base.clock import read_wall_ms
from node.base.problems import Refused
from node.core import user_facts
from node.core.task_view import TaskReader
from node.core.user_facts import FactWrite, Submission, SubmitOrigin
from node.services.tasks.storage.store import TaskStore, name_run
from node.spec.diff_tasks import REQUESTED, SCHEDULED, Comparison, build_diff_task, locate_diff_task
from state.commands import COMMAND_TYPES, AbandonRun, Command, ReplaceSpec, SetHome, StartRun, Undelete


def find_diff_task(store: TaskStore, task: TaskReader, kind: str, *, deleted: bool = False) -> TaskReader | None:
    """Open a diff task, if it exists. `deleted`: also one that was deleted."""
    place = locate_diff_task(task.id, task.submission.tenant, kind)
    try:
        return (store.open_possibly_deleted_task if deleted else store.open_task)(str(place))
    except Refused:
        return None


def build_diff_task_facts(store: TaskStore, task: TaskReader, kind: str, spec: bytes, key: str) -> list[FactWrite]:
    """Build the facts that give a diff task this spec, and start a run unless it has a schedule."""
    place = locate_diff_task(task.id, task.submission.tenant, kind)
    store.driver.compactor.restore_submission(place.slot, place.submission)
    if (diff_task := find_diff_task(store, task, kind, deleted=True)) is None:
        submission = Submission(
            slot=place.slot,
            id=place.submission,
            ids=[str(place)],
            specs=[spec],
            content=hashlib.blake2b(spec, digest_size=12).hexdigest(),
            name=f"{task.id}.{kind}",
        )
        origin = SubmitOrigin(
            node=task.home.node, writer=store.core.writer, roots=task.home.roots,
            slots=store.core.config.slots,
        )  # fmt: skip
        return user_facts.build_submit_facts(
            submission, origin, tenant=task.submission.tenant, key=key, now_ms=read_wall_ms()
        )

    deleted = diff_task.desired.deleted
    start = StartRun(name_run("run", diff_task, f"{place}|{key}"))
    commands: list[Command] = [Undelete()] if deleted else []
    if spec != diff_task.effective.raw:
        commands.append(ReplaceSpec(spec, rescheduled=True, edited=True))
    if diff_task.home != task.home:
        commands.append(SetHome(task.home.roots, task.home.node))
    if kind == REQUESTED:
        commands.append(start)
    elif deleted:  # only a request for a run ends the cancel that a deletion implies
        commands += [start, AbandonRun(start.run)]
    return store.build_facts(place, commands, key)


async def update_diff_tasks(store: TaskStore, task_id: str, key: str) -> None:
    """Make the diff tasks follow their task after it was created, changed or deleted."""
    task = store.open_possibly_deleted_task(task_id)
    facts = list[FactWrite]()
    spec = task.effective.current
    obsolete = [REQUESTED, SCHEDULED] if task.desired.deleted else [SCHEDULED]
    if not task.desired.deleted and spec.diff is not None and spec.diff.schedule is not None:
        comparison = Comparison(
            task=task_id, name=spec.name, quick=spec.diff.quick, repair=spec.diff.repair, streams=spec.diff.streams
        )
        diff_task = build_diff_task(spec, comparison, SCHEDULED)
        facts = build_diff_task_facts(store, task, SCHEDULED, diff_task, key)
        obsolete = []

    for kind in obsolete:
        if (unwanted := find_diff_task(store, task, kind)) is not None:
            store.driver.compactor.restore_submission(unwanted.id.slot, unwanted.id.submission)
            facts += store.build_facts(unwanted.id, [COMMAND_TYPES["delete"]()], key)
    if facts:
        await store.write_facts(task.id.slot, facts)
