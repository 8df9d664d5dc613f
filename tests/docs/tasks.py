"""Runs the tasks of the documentation on a real node, with the addresses of servers on this host."""

import asyncio
import json
import re
import tomllib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from collect_node.schema.tasks import TERMINAL, Run
from node.commands.cli import app
from tests.docs import shop
from tests.docs.blocks import DOCS, GUIDES, read_blocks
from tests.plugins.http_server import serve_api
from tests.scenarios.mesh import Mesh, fetch_task, wait_until


def _wrap_http_options(part: str) -> str:
    """A task with these options of the plugin `http`."""
    source, sink = (f'[{role}]\nplugin = "http"\nurl = "https://example.org/orders"\n' for role in ("source", "sink"))
    if "next =" in part:
        source = source.replace("orders", "pages") + 'records = "items"\n'
    return source + sink + part if "batch" in part else sink + source + part


HTTP_PAGES = (DOCS / "plugins/http.md", DOCS / "plugins/http-sink.md")
PAGES_WITH_OWN_TESTS = ("scrape-a-shop", "many-urls", "items")
"""tests/scenarios/test_scrape_shop.py, test_many_urls.py and test_items.py run their tasks."""
TASKS = {
    f"{page.stem.lower()}-{number}": text
    for page in GUIDES
    for number, text in enumerate(read_blocks(page, "toml"), 1)
    if "source" in tomllib.loads(text) and page.stem not in PAGES_WITH_OWN_TESTS
} | {
    f"part-{number}": _wrap_http_options(part)
    for number, part in enumerate(part for page in HTTP_PAGES for part in read_blocks(page, "toml part"))
}
WITH_CONNECTORS = {name for name, text in TASKS.items() if re.search('plugin = "(singer|airbyte)"', text)}
"""`make connectors` installs their programs and runs them."""
WITH_CLICKHOUSE = {name for name, text in TASKS.items() if 'plugin = "clickhouse"' in text}
"""`make connectors` installs its engine and runs them."""
WITH_KAFKA = {"kafka-1", "debezium-1"}
"""tests/plugins/kafka runs them, where a broker is running anyway."""
WITH_SERVERS = (
    {name for name, text in TASKS.items() if re.search(r'"(?!http)\w+://', text)} - WITH_CLICKHOUSE - WITH_KAFKA
)
SECRETS = frozenset(re.findall(r'secret = "(\w+)"', "".join(TASKS.values())))


async def run_tasks(
    mesh: Mesh,
    names: set[str],
    addresses: Mapping[str, str],
    then: Sequence[Callable[[Mesh], Awaitable[bool]]] = (),
) -> None:
    """Start the node of `mesh`. Each task must write records and reject none. Each secret is `guest`.

    `addresses`: patterns in the tasks, and what replaces them. `NAME` in a replacement is the name of the task.
    `then`: checks that must pass soon after the tasks.
    """
    assert names
    shop.write_files(mesh.root)
    with mesh.config.open("a") as config:
        config.write('[network]\nallow = ["127.0.0.1"]\n[resources]\nworkers = 1\n')
    (node,) = mesh.nodes
    node.use_setup(node.place._replace(wrap=["env", *(f"COLLECT_SECRET_{name}=guest" for name in SECRETS)]))
    async with serve_api() as site, mesh:
        site.handler = shop.handle_site_request
        local = {
            r'https://[^/"]+': site.build_url(""),
            '"out/': '"out/NAME/',
            r"every \d+\w": "every 365d",
            "records = 1000000": "records = 1000",
            **addresses,
        }
        await _run_cli(mesh, "config", "set", "rates.shop", "50/s")
        started = [task for name in sorted(names) for task in await _submit_example(mesh, name, local)]
        errors = {task: error for task in started if (error := await _wait_for_failed_run(mesh, task))}
        assert not errors, errors
        for check in then:
            await wait_until(partial(check, mesh), check.__name__, 180, 1)


async def verify_finds_no_difference(mesh: Mesh) -> bool:
    """Everything must be checked and equal, except the sinks that are not folders."""
    async with mesh.nodes[0].open_client() as client:
        findings = [line.finding async for line in client.verify_data() if line.finding]
    kinds = {finding.what.partition(" were not checked: ")[0] for finding in findings}
    return {"sql sinks", "mongodb sinks"} <= kinds and all(re.fullmatch(r"\w+ sinks( in S3)?", kind) for kind in kinds)


async def backup_drill_succeeds(mesh: Mesh) -> bool:
    return await _command_succeeds(mesh, "backup", "drill")


async def _command_succeeds(mesh: Mesh, *words: str) -> bool:
    return await asyncio.to_thread(app.run_command, [*words, "--url", mesh.nodes[0].url]) == 0


async def _run_cli(mesh: Mesh, *words: str) -> None:
    assert await _command_succeeds(mesh, *words), words


async def _submit_example(mesh: Mesh, name: str, addresses: Mapping[str, str]) -> list[str]:
    """Submit an example, and return the names of its tasks."""
    text = TASKS[name]
    for pattern, local in addresses.items():
        text = re.sub(pattern, local.replace("NAME", name), text)
    spec = tomllib.loads(text) | {"name": name}
    file = mesh.folder / f"{name}.json"
    file.write_text(json.dumps(spec))
    await _run_cli(mesh, "submit", str(file))
    if "schedule" in spec:
        await _run_cli(mesh, "run", name)
    return [f"{name}.{sink}" for sink in spec.get("sinks", ())] or [name]


async def _wait_for_failed_run(mesh: Mesh, name: str) -> Run | None:
    """The first run of the task, if it has gone wrong."""

    async def ended() -> Run | None:
        run = (await fetch_task(mesh.nodes[0], name)).run
        return run if run and (run.error or run.state in TERMINAL) else None

    run = await wait_until(ended, f"the end of the task {name}", 180, 0.2)
    return None if run.state == "succeeded" and run.records.written and not run.records.dead else run
