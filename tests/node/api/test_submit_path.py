"""The way of one task from the request to its end: two decodes of its spec, and one question to a replica."""

import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec
import pytest
from aiohttp import ClientSession

from collect_node.schema.spec import TaskSpec
from node.runtime.calls import SlotRouter
from node.spec import effective, shape_keys
from node.spec.check import parse_json
from tests.node.running import RunningNode, wait_until_ready
from tests.support.waiting import wait_until


class CallProfiler:
    """Sees every call on the loop of a node, so a new decoder anywhere is counted too.

    `decodes`: the file of each call that decodes a spec. `questions`: the operations that replicas are asked for.
    """

    def __init__(self) -> None:
        self.decodes: list[str] = []
        self.questions: list[str] = []

    def __call__(self, frame: FrameType, event: str, called: Any) -> None:
        if event == "c_call" and _decodes_a_spec(frame, called):
            self.decodes.append("/".join(Path(frame.f_code.co_filename).parts[-2:]))
        elif event == "call" and frame.f_code is SlotRouter.list_replicas.__code__ and frame.f_back:
            self.questions.append(frame.f_back.f_locals["call"].wire_name)


def _decodes_a_spec(frame: FrameType, called: Any) -> bool:
    if frame.f_code is parse_json.__code__:
        return called is msgspec.json.decode
    owner = getattr(called, "__self__", None)
    return isinstance(owner, msgspec.json.Decoder) and owner.type in (TaskSpec, shape_keys._ShapeSpec)


async def set_profiler(steps: CallProfiler | None) -> None:
    sys.setprofile(steps)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """Without the tasks of other tests."""
    with closing(RunningNode(tmp_path_factory.mktemp("node"))) as new_node, pytest.MonkeyPatch.context() as patch:
        patch.setattr(effective, "MAX_CACHED_SPECS", 1 << 20)  # other nodes in this process would push its specs out
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.mark.parametrize(
    ("more", "headers"),
    [
        ({}, {}),
        ({"priority": 7, "retry": {"attempts": 2}}, {"Idempotency-Key": "mine"}),  # a shape of its own
        ({"name": "limited", "limits": {"rate": "1000/s"}}, {}),
        ({"name": "live", "expect": {"deadline": "1h"}}, {}),
    ],
)
async def test_a_submit_decodes_the_spec_twice_and_calls_one_replica(
    node: RunningNode, http: ClientSession, more: dict[str, Any], headers: dict[str, str]
) -> None:
    task = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}, **more}
    steps, runs = CallProfiler(), node.app.core.steward.results.counters.runs
    before = runs["default", "succeeded"]
    node.run(set_profiler(steps))
    try:
        async with http.post("/v1/tasks", json=task, headers=headers) as response:
            assert response.status == 201
        await wait_until(lambda: runs["default", "succeeded"] > before, "the task has succeeded")
    finally:
        node.run(set_profiler(None))
    assert steps.decodes == ["spec/check.py", "host/job_info.py"]
    assert steps.questions == ["submit"]
