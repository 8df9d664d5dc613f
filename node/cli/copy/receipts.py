"""What a copy leaves in the state folder, so that a task of a mesh can continue it.

    handovers/NAME.DEFINITION.receipt   the history of the last call, or the mesh that has got it
    handovers/NAME.DEFINITION.saved     the task as `--save` has written it

NAME is that of the task, and DEFINITION is `CopyJob.definition`. `collect submit` finds its file among the saved tasks,
and sends the history with it; see `node.cli.tasks.handover`. The task keeps its id, so the sinks recognise it.

Invariant: a receipt names the mesh before that mesh gets the history, and the command refuses such a copy. So the
command and the task never continue from the same cursor.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from collect_node.schema.backup import TaskHistory
from collect_node.schema.losses import Loss
from node.cli.copy.files import locate_state_folder
from state.storage.durable import replace_file

DEFINING_KEYS = ("source", "sink", "transform", "mode", "incremental", "range", "streams", "combine_streams")
"""The keys of a task that decide which rows its sinks hold."""


class Receipt(msgspec.Struct, kw_only=True):
    """`folder`: the state of the copy. `history`: None while a call is unfinished, and after the handover.

    `reloads`: the replication slot was temporary, so the task must load all tables again, which has these `losses`.
    `mesh`: the URL of a node of the mesh that continues the copy. `single_files`: see `CopyJob.list_single_files`.
    `origin`: the source by which `is_foreign_file` knows them.
    """

    folder: str
    history: TaskHistory | None = None
    reloads: bool = False
    losses: list[Loss] = []
    single_files: list[tuple[str, str]] = []
    origin: str = ""
    mesh: str = ""


def locate_receipt(name: str | None, definition: str) -> Path:
    return locate_state_folder() / "handovers" / f"{name}.{definition}.receipt"


def read_receipt(path: Path) -> Receipt | None:
    """Return None if there is none, or if it is damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Receipt)
    except (OSError, msgspec.DecodeError):
        return None


def write_receipt(path: Path, receipt: Receipt) -> None:
    replace_file(path, msgspec.json.encode(receipt))


def extract_definition(task: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `DEFINING_KEYS` and the tenant of a task file, as JSON values."""
    keys = {key: task.get(key) for key in (*DEFINING_KEYS, "tenant")}
    definition: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(keys))
    return definition


def note_saved_task(receipt: Path, task: Mapping[str, Any]) -> None:
    """Remember that this task file stands for the copy. Raises OSError."""
    receipt.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(receipt.with_suffix(".saved"), msgspec.json.encode(extract_definition(task)))


def list_saved_tasks(name: str) -> dict[Path, dict[str, Any]]:
    """Map the receipt of each copy that was saved under this name to the definition in its file."""
    saved = {}
    with contextlib.suppress(OSError):
        for path in sorted(locate_receipt(name, "").parent.iterdir()):
            if path.suffix == ".saved" and path.stem.rpartition(".")[0] == name:
                with contextlib.suppress(msgspec.DecodeError):
                    saved[path.with_suffix(".receipt")] = msgspec.json.decode(path.read_bytes())
    return saved
