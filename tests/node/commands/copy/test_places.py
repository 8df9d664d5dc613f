"""`collect copy` and named connections with Azure and SFTP."""

import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND, read_result
from tests.node.commands.copy.sales_files import select_rows, write_sales
from tests.plugins.buckets import Place, SftpFolder, remote
from tests.support.servers import AZURE_KEY

pytestmark = pytest.mark.slow
__all__ = ["remote"]


def describe_login(remote: Place) -> dict[str, str]:
    """Return the environment variables with which `collect copy` signs in."""
    if isinstance(remote, SftpFolder):
        Path("key").write_text(remote.options["sftp"].private_key)
        return {"SSH_KEY_FILE": "key", "SSH_HOST_KEY": remote.options["sftp"].host_key}
    endpoint = remote.options["azure"].endpoint
    return {"AZURE_STORAGE_CONNECTION_STRING": f"AccountName=acct;AccountKey={AZURE_KEY};BlobEndpoint={endpoint}"}


@pytest.mark.parametrize("remote", ["azurite", "sshd"], indirect=True)
@pytest.mark.campaign("sshd")
def test_files_go_there_and_back(remote: Place) -> None:
    variables = describe_login(remote)
    secret = variables.get("AZURE_STORAGE_CONNECTION_STRING", "")
    login = ["--password-stdin"] if secret else ["--ssh-key", "key"]

    def collect(*arguments: str) -> str:
        command = [str(Path(sys.executable).with_name("collect")), *arguments]
        done = subprocess.run(
            command, env=os.environ | variables, input=secret, text=True, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    Path("a.csv").write_text("id,town\n" + "".join(f"{number},Köln\n" for number in range(5000)))
    collect("copy", "a.csv", f"{remote.base}/lake/")
    collect("connections", "add", "far", f"{remote.base}/lake", "--local", *login)
    assert "a/" in collect("connections", "streams", "far", "--local")
    collect("copy", "far:**/*.parquet", "back.csv")
    rows = Path("back.csv").read_text().splitlines()
    assert sorted(rows) == sorted(Path("a.csv").read_text().splitlines())


@pytest.mark.parametrize("remote", ["azurite", "sshd"], indirect=True)
@pytest.mark.campaign("azurite")
def test_a_killed_copy_stores_each_row_once(remote: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command gets SIGKILL after it has stored some files. KILLS=30 in the environment repeats that."""
    for name, value in describe_login(remote).items():
        monkeypatch.setenv(name, value)
    write_sales("sales.csv", 100_000)
    chance = random.Random(1)
    for number in range(int(os.environ.get("KILLS", "1"))):
        arguments = ("sales.csv", f"{remote.base}/{number}/", "--set", "limits.shards=4")
        seen, wanted = set[str](), chance.randrange(1, 16)
        with subprocess.Popen([*COMMAND, *arguments]) as process:
            while process.poll() is None and len(seen) < wanted:
                seen |= {*remote.list_names(str(number))}
                time.sleep(0.002)
            process.kill()
        assert read_result(*arguments).rows == 100_000
        remote.download(str(number), Path(str(number)))
        assert sorted(select_rows(f"{number}/sales/*.parquet")) == select_rows("sales.csv")


@pytest.mark.parametrize("remote", ["azurite", "sshd"], indirect=True)
def test_a_task_file_signs_in_and_finds_an_empty_inbox(remote: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in describe_login(remote).items():
        monkeypatch.setenv(name, value)
    Path("job.toml").write_text(
        f'mode = "incremental"\nsource = {{ plugin = "csv", path = "{remote.base}/*.csv" }}\n'
        'sink = { plugin = "jsonl", path = "out" }'
    )
    assert read_result("job.toml").rows == 0
    if isinstance(remote, SftpFolder):
        read_result("job.toml", "--set", f"source.path={remote.base}/missing/*.csv", code=1)


@pytest.mark.parametrize("remote", ["sshd"], indirect=True)
def test_only_an_abandoned_upload_gives_a_warning(remote: SftpFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in describe_login(remote).items():
        monkeypatch.setenv(name, value)
    for name, age in (("a.csv", 20), ("b.csv.part", 700)):
        (remote.folder / name).write_text("id\n1\n")
        os.utime(remote.folder / name, (time.time() - age,) * 2)
    for sink in ("a.db", "a.parquet"):
        [warning] = read_result(f"{remote.base}/*", sink, "--source-format", "csv").warnings
        assert "b.csv.part is not read" in warning
