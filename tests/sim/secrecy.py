"""I21: no value of a secret is in any message, on any disk, or in any answer.

Most sources of the model name one secret, and fail with its value in the text. The runner of the model makes a report
of that with the code that ships. What real plugins and logs say is not in the simulator's reach.
"""

from typing import TYPE_CHECKING, Any

import msgspec

from collect_node.plugin import Retryable
from node.core.protocol.jobs import JobStep
from node.core.task_view import TaskReader
from node.execution.host.secrets import VARIABLE_PREFIX, Secrets
from node.execution.jobs.failures import classify_error
from sharding.ids import parse_task_id
from state.storage.archive import decompress_facts
from tests.sim.disk import DiskContent

if TYPE_CHECKING:
    from tests.sim.world import World

NAME = "canary"
VALUE = "yellow-feathers-41"
_NEEDLE = VALUE.encode()
_SECRETS = Secrets(None, {VARIABLE_PREFIX + NAME: VALUE})


def build_failure_report(source: dict[str, Any]) -> dict[str, str]:
    """Return the report of a source whose error message contains its secret."""
    values = [_SECRETS.get(source["password"]["secret"])] if "password" in source else []
    error = classify_error(
        Retryable(f"model failure of {' '.join(values)}", code="model"), JobStep("source", "model"), values
    )
    return {"error": error.message, "code": error.code}


def check_message(payload: bytes) -> None:
    assert _NEEDLE not in payload, f"I21: a message holds a secret: {payload!r}"


def check_disks(world: "World") -> None:
    """Logs, bases, archives and the small files of all disks."""
    for node in world.members:
        assert _NEEDLE not in b"".join(_list_stored_bytes(node.disk.content)), (
            f"I21: the disk of {node.name} holds a secret"
        )


def _list_stored_bytes(content: DiskContent) -> list[bytes]:
    rows = [msgspec.msgpack.encode(decompress_facts(row.data)) for row in content.rows.values()]
    return [*(frame for _, frame in content.records), *content.bases.values(), *rows, *content.promises]


def check_answers(world: "World") -> None:
    """What the API says of each task that failed at first: itself, its runs, its errors."""
    for task in world.tasks:
        if not world.get_source_options(task)["fail"]:
            continue
        at = parse_task_id(task.id)
        assert at is not None
        node = next(member for member in world.members if member.core.is_slot_holder(task.slot))
        entry = node.find_entry(task.slot, task.submission)
        if entry is None or task.index not in entry.present:
            continue
        reader = TaskReader(node.core, at, node.wall, node.find_ledger(task.slot, task.submission))
        errors = reader.list_errors()
        response = msgspec.json.encode((reader.describe_task(), reader.list_runs(), errors))
        assert _NEEDLE not in response, f"I21: an answer about {task.id} holds a secret: {response!r}"
        world.hits["error answered without its secret"] += len(errors)
