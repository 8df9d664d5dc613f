"""Each fault of a host is found, and nothing else."""

import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.cluster import Diagnosis
from node.base.calls import ReadClock, handles
from node.execution.host.roots import MARKER
from node.services.doctor import Examination, _count_days_left, diagnose_nodes
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import wait_until

HEALTHY_HOST: dict[str, Any] = {
    "version": "1",
    "free_bytes": 1 << 40,
    "most_files": 8192,
    "missing_modules": {"web": [], "xml": ["lxml"]},
    "shared_roots": {"default": "x"},
}


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"unreached": {"a": "10.0.0.1:8701"}}, "b gets no answer from a"),
        ({"free_bytes": 5 << 20}, "b has only 5 MiB free"),
        ({"most_files": 256}, "b may open only 256 files"),
        (
            {"certificate_days": _count_days_left(Path(__file__).parents[3] / "plugins/expired.pem")},
            "of b has expired",
        ),
        ({"finds_others": False}, "no node has seeds or mDNS"),
        ({"missing_modules": {"web": ["protego"], "xml": ["lxml"]}}, "b lacks web (protego)"),
        ({"missing_modules": {}}, "b does not report its extras"),
        ({"version": "2"}, "a runs 1, b runs 2"),
        ({"plugins": frozenset({"sink:sql"})}, "a lacks sink:sql"),
        ({"shared_roots": {"default": "y"}}, "different folders"),
    ],
)
def test_a_fault_is_found(fault: dict[str, Any], message: str) -> None:
    nodes = Examination(name="a", finds_others=False, **HEALTHY_HOST), Examination(name="b", **HEALTHY_HOST | fault)
    (diagnosis,) = (each for each in diagnose_nodes(nodes) if each.state != "good")
    assert message in diagnosis.what
    assert diagnosis.remedy


@pytest.mark.costly
async def test_real_nodes_are_compared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    @handles
    async def ahead(_doctor: object, _: ReadClock) -> float:
        return time.time() + 3600

    monkeypatch.setattr("node.services.doctor.PROBE_TIMEOUT", 30)
    with closing(RunningNode(tmp_path)) as first_node:
        async with AsyncClient([first_node.url]) as client:
            await client.store_secret("EARLY", "its value")
            monkeypatch.setattr("node.services.doctor.DoctorService._read_clock", ahead)
            with closing(RunningNode(tmp_path, "second", join=first_node.token)) as other:
                await wait_until_ready(first_node.app, other.app)
                diagnoses = {each.check: each for each in await client.request("GET", "/v1/doctor", list[Diagnosis])}
    assert diagnoses["clocks"].what.startswith("the clock of second is 3,")
    assert diagnoses["secrets"].what == "second lacks EARLY"
    assert diagnoses["ports"].state == "good"


@pytest.mark.costly
async def test_a_lost_root_is_explained_and_comes_back_with_its_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.services.doctor.ROOT_RETRY_INTERVAL", 0.05)
    shared, marker = {"roots.default.path": str(tmp_path), "roots.default.shared": "true"}, tmp_path / MARKER
    (tmp_path / "in.csv").write_text("id\n1\n")
    source, sink = {"plugin": "csv", "path": "in.csv"}, {"plugin": "jsonl", "path": "out"}
    with closing(RunningNode(tmp_path, settings=shared)) as node:
        async with AsyncClient([node.url]) as client:
            await client.submit_task({"name": "copy", "schedule": "0 0 1 1 *", "source": source, "sink": sink})
    root_id = marker.read_text()
    marker.unlink()
    marker.symlink_to(tmp_path)  # unreadable, even for root

    cause = f"its marker file {MARKER} cannot be read or repaired: Is a directory"
    with closing(RunningNode(tmp_path, settings=shared)) as node:
        async with AsyncClient([node.url]) as client:

            async def reason_is(text: str | None) -> bool:
                return (await client.get_task("copy")).reason == text

            blocked = f"no node can run it: node first has no root default ({cause})"
            await wait_until(lambda: reason_is(blocked), "the task names the cause")
            diagnoses = await client.request("GET", "/v1/doctor", list[Diagnosis])
            assert [each.what for each in diagnoses if each.state == "problem"] == [
                f"first cannot use the root default: {cause}"
            ]
            (tmp_path / "empty").touch()
            (tmp_path / "empty").replace(marker)
            await wait_until(lambda: reason_is(None), "the node has its root again")
    assert marker.read_text() == root_id
