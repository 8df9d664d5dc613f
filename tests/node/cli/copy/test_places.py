"""`collect copy` and named connections with Azure and SFTP."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.plugins.buckets import Place, SftpFolder, remote
from tests.servers import AZURE_KEY

__all__ = ["remote"]


@pytest.mark.parametrize("remote", ["azurite", "sshd"], indirect=True)
def test_files_go_there_and_back(remote: Place, tmp_path: Path) -> None:
    variables = {"HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path / "state")}
    if isinstance(remote, SftpFolder):
        (tmp_path / "key").write_text(remote.options["sftp"].private_key)
        variables |= {"SSH_KEY_FILE": "key", "SSH_HOST_KEY": remote.options["sftp"].host_key}
        login, secret = ["--ssh-key", "key"], ""
    else:
        secret = f"AccountName=acct;AccountKey={AZURE_KEY};BlobEndpoint={remote.options['azure'].endpoint}"
        variables["AZURE_STORAGE_CONNECTION_STRING"], login = secret, ["--password-stdin"]

    def collect(*arguments: str) -> str:
        command = [str(Path(sys.executable).with_name("collect")), *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env=os.environ | variables, input=secret, text=True, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    (tmp_path / "a.csv").write_text("id,town\n" + "".join(f"{number},Köln\n" for number in range(5000)))
    collect("copy", "a.csv", f"{remote.base}/lake/")
    collect("connections", "add", "far", f"{remote.base}/lake", "--local", *login)
    assert "a/" in collect("connections", "streams", "far", "--local")
    collect("copy", "far:**/*.parquet", "back.csv")
    rows = (tmp_path / "back.csv").read_text().splitlines()
    assert sorted(rows) == sorted((tmp_path / "a.csv").read_text().splitlines())
