"""`make deploy-test`: runs the commands and files of examples/deploy. It uses the ports of compose.yaml.

BASE names another base image.
"""

import asyncio
import os
import subprocess
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from node.client.client import Client
from tests.docs.blocks import DEPLOYING, commands
from tests.scenarios.mesh import until
from tests.test_deploy import DEPLOY

URLS = {"a": "http://127.0.0.1:8700", "b": "http://127.0.0.1:8710", "c": "http://127.0.0.1:8720"}
TASK = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
PROJECT = f"collect-test-{uuid.uuid4().hex[:8]}"
COMPOSE = f"podman-compose --in-pod false -p {PROJECT} -f examples/deploy/compose.yaml"
LOCAL = {
    "docker compose -f examples/deploy/compose.yaml": COMPOSE,
    "exec a": "exec -T a",
    "push registry.example/collect-node": f"push {PROJECT} dir:registry",
    "registry.example/collect-node": PROJECT,
    "kubectl apply -k": "kubectl kustomize --output all.yaml",
}
"""Parts of the commands in the README, and what replaces them on this host."""


def sh(line: str) -> str:
    return subprocess.check_output(line, shell=True, text=True).strip()


async def do(line: str) -> str:
    return await asyncio.to_thread(sh, line)


def _here(line: str) -> str:
    for shown, local in LOCAL.items():
        line = line.replace(shown, local)
    return line


@pytest.fixture(autouse=True)
def _clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sh(f"cd {DEPLOY.parents[1]} && git ls-files -z | xargs -0 cp --parents -t {tmp_path}")
    monkeypatch.chdir(tmp_path)
    sh(f"sed -i 's/image: collect-node/image: {PROJECT}/' examples/deploy/compose.yaml")
    if "BASE" in os.environ:
        sh('sed -i "s|^ARG BASE=.*|ARG BASE=$BASE|" examples/deploy/Containerfile')


def test_the_manifests_fit_the_schemas_of_kubernetes() -> None:
    """There is no cluster, so `kubectl exec` is left out."""
    for line in commands(DEPLOYING, "Kubernetes"):
        if not line.startswith("kubectl exec"):
            sh(_here(line))
    assert "statefulset" in sh("kubernetes-validate --strict all.yaml").lower()


@pytest.fixture
def containers() -> Iterator[None]:
    *start, ask = map(_here, commands(DEPLOYING, "Containers on one host"))
    try:
        sh(" && ".join(start))
        sh(f"timeout 180 sh -c 'until {ask} | grep alive; do sleep 2; done'")
        yield
    finally:
        sh(f"{COMPOSE} down --volumes")


async def _whole(token: str) -> bool:
    for url in URLS.values():
        async with Client([url], token) as client:
            if sum(node.state == "alive" and node.ready for node in (await client.cluster()).nodes) < 3:
                return False
    return True


async def _load(client: Client, accepted: set[str]) -> None:
    """Only the client's own attempts mend a refusal."""
    while True:
        accepted.add((await client.submit(TASK)).id)
        await asyncio.sleep(0.1)


@pytest.mark.usefixtures("containers")
async def test_three_containers_bear_a_kill_and_a_new_image() -> None:
    accepted = set[str]()
    token = await until(lambda: do(f"podman exec {PROJECT}_a_1 collect token api || true"), "a token", 180, 2)
    whole = partial(until, partial(_whole, token), "each node sees three", 180, 1)
    await whole()
    async with Client([*URLS.values()], token) as client:
        load = asyncio.create_task(_load(client, accepted))
        await do(f"sleep 3; podman kill {PROJECT}_a_1; sleep 15; podman start {PROJECT}_a_1")
        await whole()
        await do(
            f"printf 'FROM {PROJECT}\\nENV RELEASE=2' | podman build -t {PROJECT} -f - examples/deploy/work"
        )
        for name in URLS:
            container = f"{PROJECT}_{name}_1"
            assert await do(f"podman stop {container} >&2; podman wait {container}") == "0"
            await do(f"podman rm {container}; {COMPOSE} up --detach --no-build --no-recreate {name}")
            assert await do(f"podman exec {container} printenv RELEASE") == "2"
            await whole()
        assert load.cancel(), load.exception()

        async def succeeded() -> bool:
            return accepted <= {task.id async for task in client.all_tasks(state=["succeeded"])}

        await until(succeeded, "all tasks succeed", 120, 1)
    print(f"{len(accepted)} tasks were accepted and have succeeded")
