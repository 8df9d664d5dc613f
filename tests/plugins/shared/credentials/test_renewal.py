"""When credentials are fetched again, and that the clients of S3 and of databases then use the new ones."""

import asyncio
import itertools
import os
import sys
import uuid
from pathlib import Path
from typing import Any

import aiohttp
import pyarrow as pa
import pytest
from aiohttp import test_utils, web
from msgspec.structs import replace

from collect_node._plugin.context import AwsKeys
from collect_node.plugin import CollectError, Permanent, Retryable
from collect_node.plugin.testing import make_context
from plugins.delta.plugin import DeltaSourceOptions
from plugins.delta.table import DeltaLakeTable
from plugins.files.stores.bucket import S3, Bucket
from plugins.iceberg.options import IcebergCatalog
from plugins.iceberg.plugin import IcebergOptions
from plugins.iceberg.table import IcebergTable
from plugins.shared.credentials.aws import issue_command_keys
from plugins.shared.credentials.commands import SecretCommand
from plugins.shared.credentials.renewal import MAX_MASKED, Issued, Renewable
from tests.plugins.buckets import Files
from tests.plugins.lakes.delta_tables import write_deletion_vector, write_table_by_hand
from tests.support.plugin_contexts import change_context


class Issuer:
    """Issues numbered tokens that are valid for `validity` seconds of its own clock."""

    def __init__(self, validity: float, lifetime: float) -> None:
        self.now = 1000.0
        self.is_down = False
        self._validity = validity
        self._numbers = itertools.count(1)
        self.secret = Renewable("the token", self._issue, lifetime, lambda: self.now)

    def _issue(self) -> tuple[str, Issued]:
        if self.is_down:
            raise Retryable("the issuer is down")
        token = f"token-{next(self._numbers)}"
        return token, Issued((token,), self.now + self._validity)

    def read_after(self, seconds: float) -> str:
        self.now += seconds
        return self.secret.read()


@pytest.mark.parametrize(
    ("validity", "lifetime", "due"), [(float("inf"), 300, 300), (3600, 86_400, 3000), (900, 86_400, 450), (900, 60, 60)]
)
def test_a_credential_is_kept_until_it_is_due(validity: float, lifetime: float, due: float) -> None:
    issuer = Issuer(validity, lifetime)
    assert [issuer.read_after(seconds) for seconds in (0, due - 1, 1)] == ["token-1", "token-1", "token-2"]
    issuer.secret.discard()
    assert issuer.read_after(0) == "token-3"


def test_an_outage_of_the_issuer_matters_only_when_the_credential_ends() -> None:
    issuer = Issuer(3600, 300)
    issuer.read_after(0)
    issuer.is_down = True
    assert {issuer.read_after(100) for _ in range(35)} == {"token-1"}
    with pytest.raises(Retryable, match="is down"):
        issuer.read_after(60)
    with pytest.raises(Retryable, match="already expired; check the clock"):
        Issuer(-1, 300).read_after(0)


def test_a_job_masks_the_latest_values_and_no_more() -> None:
    issuer = Issuer(900, 300)
    mask = {"other"}
    issuer.read_after(0)
    issuer.secret.add_to_mask(mask)
    assert mask == {"other", "token-1"}
    tokens = [issuer.read_after(300) for _ in range(1000)]
    assert mask == {"other", *tokens[-MAX_MASKED:]}


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("echo hunter2; echo hunter2 >&2; exit 3", "exit status 3"),
        ("echo hunter2 >&2", "must print the secret"),
        (r"printf 'hunter2\377'", "must print the secret"),
        ("echo hunter2", "must print JSON"),
        ("""echo '{"AccessKeyId": "a", "SecretAccessKey": "b", "Expiration": "hunter2"}'""", "must print JSON"),
        ("""echo '{"Error": "hunter2"}'""", "must print JSON"),
    ],
)
def test_an_error_never_shows_what_a_command_prints(script: str, error: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(Retryable, match=error) as raised:
        issue_command_keys(SecretCommand("the key", ["sh", "-c", script], os.environ))
    assert "hunter2" not in f"{raised.value} {raised.value.__context__} {capfd.readouterr()}"


def test_a_command_that_hangs_or_is_missing_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(Permanent, match="/no/vault cannot be started"):
        SecretCommand("the key", ["/no/vault"], {}).read_output()
    monkeypatch.setattr("plugins.shared.credentials.commands.COMMAND_TIMEOUT", 0.1)
    with pytest.raises(Retryable, match="has not ended"):
        SecretCommand("the key", ["sh", "-c", "sleep 1000 & sleep 1000"], os.environ).read_output()


def test_a_command_prints_aws_keys() -> None:
    output = '{"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "b", "Expiration": "2033-05-18T03:33:20Z"}'
    keys, issued = issue_command_keys(SecretCommand("the key", [sys.executable, "-c", f"print({output!r})"], {}))
    assert (keys, issued.expires_at) == (AwsKeys("a", "b"), 2e9)


@pytest.mark.parametrize("method", ["head", "get"])
async def test_keys_that_the_store_calls_expired_are_fetched_again(method: str) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        if "Credential=second/" in request.headers["Authorization"]:
            return web.Response(text="1", headers={"ETag": "1", "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"})
        return web.Response(status=400, text="<Error><Code>ExpiredToken</Code><Message>Expired</Message></Error>")

    def attempt_job() -> None:
        bucket = Bucket("s3://files/", S3(endpoint=str(server.make_url(""))), "", role)
        with bucket.translate_errors():
            getattr(bucket.store, method)("a")

    names = iter(["first", "second"])
    role = Renewable("the role", lambda: (AwsKeys(next(names), "secret"), Issued(())), lifetime=1e6)
    async with test_utils.RawTestServer(answer) as server:
        with pytest.raises(Retryable, match="expired"):
            await asyncio.to_thread(attempt_job)
        await asyncio.to_thread(attempt_job)


def upload_masked_table(bucket: Files, folder: Path) -> None:
    """A Delta table with a deletion vector, which deltalake reads long after the log."""
    keys = {"partitionValues": {"p": "a"}, "deletionVector": write_deletion_vector(folder, 1)}
    fields = [{"name": "id", "type": "long"}, {"name": "p", "type": "string"}]
    write_table_by_hand(folder, {"0.parquet": (pa.table({"id": [0, 1]}), keys)}, fields)
    for file in filter(Path.is_file, folder.rglob("*")):
        bucket.put(f"t/{file.relative_to(folder)}", file.read_bytes())


# The store does not know the last key. So a refusal proves that an open client has changed to it.


async def test_an_open_delta_table_changes_to_renewed_keys(s3: str, tmp_path: Path) -> None:
    upload_masked_table(Files(s3), tmp_path)
    current = [AwsKeys("me", "secret")]
    role = Renewable("the role", lambda: (current[0], Issued(())), lifetime=0)
    context = change_context(make_context(DeltaSourceOptions(path="s3://files/t", s3=S3(endpoint=s3))), aws_keys=role)
    table = await DeltaLakeTable.open(context)
    snapshot = await asyncio.to_thread(table.load)
    assert snapshot is not None
    current[0] = AwsKeys("AKIA0123", "guest")
    assert table._reopen_log(snapshot.handle) is not snapshot.handle.table
    assert [rows.to_pylist() for rows in table.read_file(snapshot, snapshot.files[0])] == [[{"id": 0, "p": "a"}]]
    current[0] = AwsKeys("me", "unknown")
    with pytest.raises(Permanent, match=r"access is refused.*check what the role may do"):
        table.store.list_files("_delta_log")


async def test_vended_keys_are_fetched_again_before_they_expire(s3: str) -> None:
    now = [1000.0]
    location = f"s3://files/{uuid.uuid4().hex}"
    secret_keys = iter(["secret", "unknown"])

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/v1/config":
            return web.json_response({"defaults": {}})
        config: dict[str, Any] = {"s3.access-key-id": "me", "s3.secret-access-key": next(secret_keys)}
        config["s3.session-token-expires-at-ms"] = str(int(now[0] + 100) * 1000)
        others = [{"prefix": prefix, "config": {"s3.access-key-id": "no"}} for prefix in ("s3://", f"{location}/x")]
        credentials = [*others, {"prefix": location, "config": config}]
        return web.json_response({"metadata": {"location": location}, "storage-credentials": credentials})

    async with test_utils.RawTestServer(answer) as server, aiohttp.ClientSession() as session:
        catalog = IcebergCatalog(url=str(server.make_url("")), vended_credentials=True)
        options = IcebergOptions(path=location, s3=S3(endpoint=s3), catalog=catalog)
        table = await IcebergTable.open(replace(make_context(options, http=lambda: session), clock=lambda: now[0]))
        await asyncio.to_thread(table.store.write_new_file, "a", b"1")
        now[0] += 50
        with pytest.raises(CollectError, match="access is refused"):
            await asyncio.to_thread(table.store.write_new_file, "b", b"2")
