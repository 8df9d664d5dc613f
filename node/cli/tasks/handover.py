"""Gives a mesh the history of a `collect copy`, when the file that `--save` has written for it is submitted.

The task then continues from the cursor or the log position of the command. See `node.cli.copy.receipts`.
"""

import contextlib
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from collect_node import AsyncClient, ProblemError
from collect_node.schema.backup import ImportRequest
from node.cli.copy.files import hand_over_file, hold_lock
from node.cli.copy.receipts import Receipt, extract_definition, list_saved_tasks, read_receipt, write_receipt
from node.cli.failures import CommandError, UsageError, build_refusal_error, sanitize_text
from node.cli.session import Endpoint, call_mesh, find_target
from node.cli.spec_files import Specs

_AFRESH = "to submit it as a task that starts from the beginning, use `collect submit --force`"
_PLACE_OPTIONS = ("plugin", "connection", "url", "path", "database", "schema", "table", "collection", "topic")


@dataclass(frozen=True, kw_only=True)
class CopyHandover:
    """A task that would continue a copy. `label` names its file, and `path` is that of the copy's `receipt`."""

    label: str
    spec: dict[str, Any]
    path: Path
    receipt: Receipt
    request: ImportRequest

    @property
    def outcome(self) -> str:
        return "loads all tables again" if self.receipt.reloads else "continues where the command ended"

    @property
    def effect(self) -> str:
        """The sentence for a dry run."""
        return f"it takes over from `collect copy`, and {self.outcome}"


def plan_handovers(specs: Specs, endpoint: Endpoint) -> list[CopyHandover]:
    """Find the tasks that continue a copy of this user, and change nothing. Raises CommandError if one cannot."""
    planned = [_plan_handover(label, spec, endpoint) for label, spec in specs]
    return list({handover.path: handover for handover in planned if handover}.values())


def _plan_handover(label: str, spec: dict[str, Any], endpoint: Endpoint) -> CopyHandover | None:
    saved = list_saved_tasks(spec["name"]) if isinstance(spec.get("name"), str) else {}
    definition = extract_definition(spec) if saved else {}
    same = [path for path in saved if saved[path] == definition]
    for path in same or [path for path in saved if _is_same_place(saved[path]["sink"], definition["sink"])]:
        if (receipt := read_receipt(path)) is None or (receipt.mesh and receipt.history is None):
            continue
        if same:
            if _is_waiting_for_mesh(receipt, _plan_submit(label, spec, endpoint), endpoint):
                with _lock_copy(label, receipt):
                    return _check_handover(label, spec, path, read_receipt(path) or receipt, endpoint)
        elif not receipt.mesh and _plan_submit(label, spec, endpoint) == "create":
            changed = ", ".join(key for key in definition if definition[key] != saved[path].get(key))
            raise UsageError(
                f"{label}: the task cannot continue the `collect copy` that has filled its sink, because the file "
                f"was changed after --save ({changed}). Submit it as it was saved, and then change it with "
                f"`collect task apply`; {_AFRESH}"
            )
    return None


def _is_same_place(saved: Any, given: Any) -> bool:
    """Check whether two sinks write to the same place, whatever their other options are."""
    if not (isinstance(saved, dict) and isinstance(given, dict)):
        return bool(saved == given)
    return all(saved.get(option) == given.get(option) for option in _PLACE_OPTIONS)


def _plan_submit(label: str, spec: dict[str, Any], endpoint: Endpoint) -> str:
    """Return `SubmitPlan.does`. Raises CommandError if the mesh refuses the task."""

    async def plan_task(client: AsyncClient) -> str:
        try:
            return (await client.plan_task(spec))[0].does
        except ProblemError as error:
            raise build_refusal_error(label, error.problem) from None

    return call_mesh(endpoint, plan_task)


def _is_waiting_for_mesh(receipt: Receipt, does: str, endpoint: Endpoint) -> bool:
    """False if another mesh has got the copy, or if this one has its own task from the file. `does`: of the submit."""
    if receipt.mesh:
        return receipt.mesh == find_target(endpoint).urls[0]
    return does not in ("run", "nothing")


def _lock_copy(label: str, receipt: Receipt) -> contextlib.AbstractContextManager[object]:
    busy = f"{label}: the `collect copy` that this task continues is still running"
    return hold_lock(Path(receipt.folder).name, busy)


def _check_handover(label: str, spec: dict[str, Any], path: Path, receipt: Receipt, endpoint: Endpoint) -> CopyHandover:
    if receipt.history is None:
        raise CommandError(
            f"{label}: the last call of the `collect copy` that this task continues did not finish. Repeat that "
            f"command, and then this one; {_AFRESH}"
        )
    request = ImportRequest([receipt.history], check=True, resume=True, spec=spec, start_over=receipt.reloads)
    _import_history(label, replace(request, plan=True), endpoint)
    return CopyHandover(label=label, spec=spec, path=path, receipt=receipt, request=request)


def hand_over_copy(handover: CopyHandover, endpoint: Endpoint) -> None:
    """Create the task from the history of its copy. The user must have confirmed the losses. Raises CommandError."""
    receipt = handover.receipt
    mesh = find_target(endpoint).urls[0]
    with _lock_copy(handover.label, receipt):
        if read_receipt(handover.path) != receipt:
            raise CommandError(f"{handover.label}: its `collect copy` has just run again; repeat this command")
        (history,) = handover.request.histories
        try:
            write_receipt(handover.path, replace(receipt, mesh=mesh))
            for work, target in receipt.single_files:
                hand_over_file(Path(work), Path(target), origin=receipt.origin, task=history.task)
            _import_history(handover.label, handover.request, endpoint)
            write_receipt(handover.path, Receipt(folder=receipt.folder, mesh=mesh))
        except (OSError, CommandError) as error:
            raise CommandError(f"{error}\n  the handover is not complete; repeat the command") from None
        shutil.rmtree(Path(receipt.folder, "node"), ignore_errors=True)
        with contextlib.suppress(OSError):
            Path(receipt.folder).rmdir()
    print(f"{handover.spec['name']}: took over from `collect copy`, and {handover.outcome}", file=sys.stderr)


def _import_history(label: str, request: ImportRequest, endpoint: Endpoint) -> None:
    (answer,) = call_mesh(endpoint, lambda client: client.import_tasks(request))
    if answer.result == "refused":
        raise CommandError(sanitize_text(f"{label}: the task cannot continue its `collect copy`: {answer.reason}"))
    if answer.result == "differs":
        raise CommandError(
            f"{label}: the mesh has or had another task of this name, and the sink knows the copy by it. Repeat the "
            "`collect copy` with --set name=NEW, which loads all rows again, and then also with --save"
        )
