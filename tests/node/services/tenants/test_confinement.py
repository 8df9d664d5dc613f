"""A task stays inside its connection and its table, gets nothing from the environment, and stores no token."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.plugin import InvalidOption
from collect_node.schema.connections import ConnectionInfo
from node.spec.connections import bind_table
from plugins.catalog.registry import Registry
from tests.node.running import RunningNode
from tests.support.failing_tasks import run_and_get_error

DISCARD = {"sink": {"plugin": "discard"}, "retry": {"attempts": 1}}
STORES = ["s3://bkt/shop1", "gs://bkt/shop1", "az://bkt/shop1", "sftp://ann@example.org/shop1"]


def bind_path(base: str, path: str) -> str:
    plugin = Registry.from_entry_points().get_source("jsonl")
    return str(bind_table({"path": path}, ConnectionInfo(name="c", tenant="a", url=base, plugin=""), plugin)["path"])


@pytest.mark.parametrize("base", [*STORES, "https://example.org/shop1"])
def test_a_path_cannot_leave_its_connection(base: str) -> None:
    escapes = ["../x", "%2e%2e/x", "%252e%252e/x", ".\t./x", "a\\..\\..\\x", "..;/x", "//other/x", f"{base}2/x"]
    escapes += ["a?/../../x", "a#/../../x"] if base in STORES else ["..#x", "..?x"]
    for path in escapes:
        with pytest.raises(InvalidOption, match="lies outside"):
            bind_path(base, path)
    if base in STORES:
        assert {bind_path(base, path) for path in ("?*/x", f"{base}?*/x")} == {f"{base}/?*/x"}


@pytest.mark.costly
@pytest.mark.parametrize("url", ["{parent.link}", "x/{parent.up}/{parent.up}/private"])
async def test_a_placeholder_cannot_leave_its_connection(owner: AsyncClient, url: str) -> None:
    paths = []

    async def answer(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        return web.json_response([{"up": "..", "link": str(request.url.with_path("/private"))}])

    async with test_utils.RawTestServer(answer) as server:
        await owner.request("PUT", "/v1/connections/api", dict, body=encode({"url": str(server.make_url("/shop1"))}))
        source = {"connection": "api", "url": url, "parent": {"url": "list"}}
        assert "lies outside the connection" in str(await run_and_get_error(owner, {"source": source, **DISCARD}))
    assert set(paths) == {"/shop1/list"}


@pytest.mark.costly
@pytest.mark.parametrize("step", ["redirect", "link", "file"])
async def test_a_server_cannot_lead_out_of_the_connection(owner: AsyncClient, step: str) -> None:
    paths = []

    async def answer(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        if step == "link":
            return web.json_response([{"id": 1}], headers={"Link": '</shop2/all>; rel="next"'})
        return web.Response(status=302, headers={"Location": "/shop2/all"})

    async with test_utils.RawTestServer(answer) as server:
        await owner.request("PUT", "/v1/connections/api", dict, body=encode({"url": str(server.make_url("/shop1"))}))
        source = {"connection": "api", "path" if step == "file" else "url": "list.csv" if step == "file" else "list"}
        assert "lies outside the connection" in str(await run_and_get_error(owner, {"source": source, **DISCARD}))
    assert {path.rpartition("/")[0] for path in paths} == {"/shop1"}


async def test_a_token_in_the_url_of_a_crawl_is_refused(owner: AsyncClient) -> None:
    source = {"plugin": "crawl", "urls": ["https://example.org/?key=shoes", "https://example.org/?token=t0ps3cret"]}
    with pytest.raises(ProblemError, match="has the credential token") as refused:
        await owner.submit_task({"source": source, **DISCARD})
    assert "credential key" not in str(refused.value)
    assert b"t0ps3cret" not in encode(refused.value.problem)


@pytest.mark.parametrize("url", ["https://example.org/in?api_key=t0ps3cret", "https://ann:t0ps3cret@example.org/in"])
async def test_a_credential_in_a_sign_in_url_is_refused(owner: AsyncClient, url: str) -> None:
    await owner.store_secret("CLIENT", "long-enough")
    api = {"plugin": "http", "url": "https://example.org/all"}
    for source in (
        api | {"auth": {"type": "login", "url": url}},
        api | {"auth": {"type": "oauth2", "token_url": url, "client_secret": {"secret": "CLIENT"}}},
        {"plugin": "crawl", "urls": ["https://example.org/"], "login": {"url": url, "fields": {"user": "ann"}}},
    ):
        with pytest.raises(ProblemError, match="in clear text") as refused:
            await owner.submit_task({"source": source, **DISCARD})
        assert b"t0ps3cret" not in encode(refused.value.problem)
    connection = {"url": api["url"], "options": {"auth": {"type": "login", "url": url}}}
    change = await owner.request("PUT", "/v1/connections/login", dict, body=encode(connection))
    assert "t0ps3cret" not in str(change)


@pytest.mark.parametrize(("password", "warns"), [("short", True), ("long-enough", False)])
async def test_a_short_credential_of_an_api_is_reported(owner: AsyncClient, password: str, *, warns: bool) -> None:
    body = encode({"url": "https://example.org/v1", "password": password})
    change = await owner.request("PUT", "/v1/connections/short", dict, body=body)
    assert ("fewer than 8 characters" in str(change)) is warns


def write_delta_log(folder: Path, name: str, action: dict[str, Any]) -> None:
    schema = {"type": "struct", "fields": [{"name": "id", "type": "long", "nullable": True, "metadata": {}}]}
    features = ["deletionVectors", "v2Checkpoint"]
    protocol = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": features, "writerFeatures": features}
    metadata = {"id": "t", "format": {"provider": "parquet", "options": {}}, "schemaString": json.dumps(schema)}
    actions = [{"protocol": protocol}, {"metaData": metadata | {"partitionColumns": [], "configuration": {}}}, action]
    (folder / "_delta_log").mkdir(parents=True)
    (folder / "_delta_log" / f"{0:020}.{name}").write_text("\n".join(map(json.dumps, actions)))


@pytest.mark.parametrize("kind", ["sidecar", "p", "u"])
async def test_a_delta_log_cannot_name_foreign_files(node: RunningNode, owner: AsyncClient, kind: str) -> None:
    file = {"path": "p.parquet", "size": 9, "modificationTime": 1, "partitionValues": {}, "dataChange": True}
    if kind == "sidecar":
        sidecar = {"path": "http://127.0.0.1:9/x?X-Amz-Signature=1", "sizeInBytes": 9, "modificationTime": 1}
        write_delta_log(node.root / kind, "checkpoint.00000000-0000-4000-8000-000000000000.json", {"sidecar": sidecar})
    else:
        path = "file:///etc/passwd" if kind == "p" else "../other" + "0" * 20
        vector = {"storageType": kind, "pathOrInlineDv": path, "offset": 1, "sizeInBytes": 9, "cardinality": 1}
        add = file | {"stats": '{"numRecords": 2}', "deletionVector": vector}
        write_delta_log(node.root / kind, "json", {"add": add})
    error = await run_and_get_error(owner, {"source": {"plugin": "delta", "path": kind}, **DISCARD})
    assert "outside of its folder" in str(error)


def test_a_worker_hides_the_variables_that_libraries_read() -> None:
    hidden = dict.fromkeys(
        ["AWS_SESSION_TOKEN", "TOKEN", "AZURE_STORAGE_SAS_TOKEN", "PGPASSWORD", "PGDATABASE"], "mine"
    )
    code = "import os, node.execution.host.environment as e; e.hide_credential_variables(); os.system('/usr/bin/env')"
    output = subprocess.check_output([sys.executable, "-c", code], env=hidden | {"OTHER": "kept"}, text=True)
    assert "mine" not in output
    assert "OTHER=kept" in output


async def test_a_token_in_a_url_must_become_a_secret(owner: AsyncClient) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(
            text="id\n1\n", status=200 if dict(request.query) == {"v": "1", "token": "t0ps3cret"} else 403
        )

    async with test_utils.RawTestServer(answer) as server:
        source: dict[str, Any] = {"plugin": "csv", "path": str(server.make_url("/t.csv?v=1"))}
        with pytest.raises(ProblemError, match="has the credential token") as refused:
            await owner.submit_task({"source": source | {"path": source["path"] + "&token=t0ps3cret"}, **DISCARD})
        assert b"t0ps3cret" not in encode(refused.value.problem)
        await owner.store_secret("FILE_TOKEN", "t0ps3cret")
        source["params"] = {"token": {"secret": "FILE_TOKEN"}}
        assert await run_and_get_error(owner, {"source": source, **DISCARD}) is None
