"""States of real meshes, as the watcher of `collect top` had them. `make pictures` records them again."""

import gzip
from pathlib import Path

import msgspec
from msgspec.structs import replace

from collect_node.schema.batches import BatchStatus
from collect_node.schema.cluster import MeshOverview, NodePlacement, ResourceUse
from collect_node.schema.tasks import Task
from tui.model.events import EventLog
from tui.model.snapshot import LastLoad, Snapshot
from tui.model.timeline import Sample

FOLDER = Path(__file__).parent / "recorded"
FETCHED_AT = 100.0
"""When all feeds of a loaded snapshot have answered, on the watcher's clock."""


class Recording(msgspec.Struct):
    """The fields of a `Snapshot` that the first screen shows."""

    cluster: MeshOverview
    last_loads: dict[str, LastLoad]
    timeline: dict[int, Sample]
    placements: tuple[NodePlacement, ...]
    limits: tuple[ResourceUse, ...]
    events: EventLog
    tasks: tuple[Task, ...]
    batches: tuple[BatchStatus, ...]


def save_recording(name: str, snapshot: Snapshot) -> None:
    fields = {field: getattr(snapshot, field) for field in Recording.__struct_fields__}
    (FOLDER / f"{name}.json.gz").write_bytes(gzip.compress(msgspec.json.encode(fields), mtime=0))


def load_recording(name: str) -> Snapshot:
    recording = msgspec.json.decode(gzip.decompress((FOLDER / f"{name}.json.gz").read_bytes()), type=Recording)
    return Snapshot(
        **msgspec.structs.asdict(recording),
        tasks_of=(None, None),
        url="http://127.0.0.1:8700",
        fetched=dict.fromkeys(("overview", "placement", "tasks", "batches", "limits"), FETCHED_AT),
    )


def multiply_nodes(snapshot: Snapshot, count: int, regions: tuple[str, ...] = ("lima", "oslo", "pune")) -> Snapshot:
    """Return a mesh of `count` nodes in these regions, which repeat the recorded ones that are alive."""
    assert snapshot.cluster is not None
    live = [node for node in snapshot.nodes if node.load]
    nodes = [replace(node, region=regions[0]) for node in snapshot.nodes[:count]]
    for number in range(len(nodes), count):
        region = regions[number % len(regions)]
        load = live[number % len(live)].load | {"cpu": number * 37 % 100 / 100}
        nodes.append(replace(live[0], id=f"id{number}", name=f"{region}-{number:02}", region=region, load=load))
    return replace(snapshot, cluster=replace(snapshot.cluster, nodes=nodes, regions=[]))
