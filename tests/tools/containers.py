"""`make deploy-test`: runs the commands and files of examples/deploy. It uses the ports of compose.yaml.

BASE names another base image.
"""

import asyncio
import json
import os
import shlex
import subprocess
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from collect_node import AsyncClient
from tests.docs.blocks import DEPLOY_PAGE, read_commands
from tests.scenarios.mesh import wait_until
from tests.support.deploy_examples import DEPLOY

URLS = {"a": "http://127.0.0.1:8700", "b": "http://127.0.0.1:8710", "c": "http://127.0.0.1:8720"}
TASK = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
PROJECT = f"collect-test-{uuid.uuid4().hex[:8]}"
COMPOSE = f"podman-compose --in-pod false -p {PROJECT} -f examples/deploy/compose.yaml"
IMAGE = f"localhost:5000/{PROJECT}"
LOCAL_REPLACEMENTS = {
    "docker compose -f examples/deploy/compose.yaml": COMPOSE,
    "exec a": "exec -T a",
    "registry.example/collect-node": IMAGE,
    "podman push": "podman push --tls-verify=false",
}
"""Parts of the commands in the README, and what replaces them on this host."""
BUILD_PAUSE_IMAGE = (
    f"podman build -t {IMAGE}-pause -f - examples/deploy <<END\nFROM {IMAGE}\nENTRYPOINT sleep infinity\nEND",
    f"podman push {IMAGE}-pause localhost:5000/pause",
)
"""Makes the image that holds the namespaces of a pod. Kubernetes would download it."""


def run_shell(line: str) -> str:
    return subprocess.check_output(line, shell=True, text=True).strip()


async def run_shell_async(line: str) -> str:
    return await asyncio.to_thread(run_shell, line)


def _localize_command(line: str) -> str:
    for shown, local in LOCAL_REPLACEMENTS.items():
        line = line.replace(shown, local)
    return line


@pytest.fixture(autouse=True)
def _clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run_shell(f"cd {DEPLOY.parents[1]} && git ls-files -z | xargs -0 cp --parents -t {tmp_path}")
    monkeypatch.chdir(tmp_path)
    run_shell(f"sed -i 's/image: collect-node/image: {PROJECT}/' examples/deploy/compose.yaml")
    if "BASE" in os.environ:
        run_shell('sed -i "s|^ARG BASE=.*|ARG BASE=$BASE|" examples/deploy/Containerfile')


@pytest.fixture
async def kubernetes(tmp_path: Path) -> AsyncIterator[Callable[[str], Awaitable[str]]]:
    """Runs a line against a new cluster. Only `podman build` runs outside of its network."""
    (folder := tmp_path / "kubernetes").mkdir()
    apart = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
    cluster = await asyncio.create_subprocess_exec(*apart, "sh", tmp_path / "tests/tools/kubernetes.sh", cwd=folder)

    async def run(line: str) -> str:
        inside = "" if line.startswith("podman build") else f"nsenter --net --target {cluster.pid} "
        return await run_shell_async(
            f"KUBECONFIG={folder}/kubeconfig {inside}sh -ec {shlex.quote(_localize_command(line))}"
        )

    async def is_ready() -> bool:
        assert cluster.returncode is None, "tests/tools/kubernetes.sh has ended; it says why above"
        return (folder / "ready").exists()

    try:
        await wait_until(is_ready, f"Kubernetes; its logs are in {folder}", 180, 1)
        yield run
    finally:
        if cluster.returncode is None:
            cluster.kill()
        await cluster.wait()


async def test_kubernetes_starts_replaces_adds_and_removes_nodes(
    kubernetes: Callable[[str], Awaitable[str]],
) -> None:
    build, push, key, apply, wait, ask = read_commands(DEPLOY_PAGE, "Kubernetes")
    run_shell(f"sed -i 's|newTag: latest|newName: {IMAGE}|' examples/deploy/kubernetes/kustomization.yaml")
    collect = "kubectl exec -i collect-node-0 -- collect"

    async def wait_for_members(count: int) -> None:
        async def all_alive() -> bool:
            return (await kubernetes(ask)).count("alive") == count

        await kubernetes(wait)
        await wait_until(all_alive, f"{count} nodes", 180, 2)
        await kubernetes(f"echo '{json.dumps(TASK)}' | {collect} submit - --wait")

    for line in (build, push, key, *BUILD_PAUSE_IMAGE, apply):
        await kubernetes(line)
    await wait_for_members(3)
    assert await kubernetes(f"{collect} token api")
    await kubernetes("kubectl rollout restart statefulset collect-node")
    await wait_for_members(3)
    await kubernetes("kubectl scale statefulset collect-node --replicas 4")
    await wait_for_members(4)
    await kubernetes(f"{collect} cluster drain collect-node-3; kubectl scale statefulset collect-node --replicas 3")
    await wait_for_members(3)
    tasks = json.loads(await kubernetes(f"{collect} list -o json"))
    assert [task["state"] for task in tasks] == 4 * ["succeeded"]


@pytest.fixture
def containers() -> Iterator[None]:
    *start, ask = map(_localize_command, read_commands(DEPLOY_PAGE, "Containers on one host"))
    try:
        run_shell(" && ".join(start))
        run_shell(f"timeout 180 sh -c 'until {ask} | grep alive; do sleep 2; done'")
        yield
    finally:
        run_shell(f"{COMPOSE} down --volumes")


async def _all_see_three_nodes(token: str) -> bool:
    for url in URLS.values():
        async with AsyncClient([url], token) as client:
            if sum(node.state == "alive" and node.ready for node in (await client.get_cluster()).nodes) < 3:
                return False
    return True


async def _submit_forever(client: AsyncClient, accepted: set[str]) -> None:
    """Submit tasks without end. A refused request is retried only by the client itself."""
    while True:
        accepted.add((await client.submit_task(TASK)).id)
        await asyncio.sleep(0.1)


@pytest.mark.usefixtures("containers")
async def test_three_containers_survive_a_kill_and_a_new_image() -> None:
    accepted = set[str]()
    token = await wait_until(
        lambda: run_shell_async(f"podman exec {PROJECT}_a_1 collect token api || true"), "a token", 180, 2
    )
    whole = partial(wait_until, partial(_all_see_three_nodes, token), "each node sees three", 180, 1)
    await whole()
    async with AsyncClient([*URLS.values()], token) as client:
        load = asyncio.create_task(_submit_forever(client, accepted))
        await run_shell_async(f"sleep 3; podman kill {PROJECT}_a_1; sleep 15; podman start {PROJECT}_a_1")
        await whole()
        await run_shell_async(
            f"printf 'FROM {PROJECT}\\nENV RELEASE=2' | podman build -t {PROJECT} -f - examples/deploy/work"
        )
        for name in URLS:
            container = f"{PROJECT}_{name}_1"
            assert await run_shell_async(f"{COMPOSE} stop {name} >&2; podman wait {container}") == "0"
            await run_shell_async(f"podman rm {container}; {COMPOSE} up --detach --no-build --no-recreate {name}")
            assert await run_shell_async(f"podman exec {container} printenv RELEASE") == "2"
            await whole()
        assert load.cancel(), load.exception()

        async def succeeded() -> bool:
            return accepted <= {task.id async for task in client.iter_tasks(state=["succeeded"])}

        await wait_until(succeeded, "all tasks succeed", 120, 1)
    print(f"{len(accepted)} tasks were accepted and have succeeded")
