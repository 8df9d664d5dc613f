"""Follows docs/tasks/connections.md with a real node, PostgreSQL and an SSH server."""

import asyncio
import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from collect_node.schema.connections import SshTunnel
from tests.docs.blocks import COMMAND, DOCS, read_blocks
from tests.node.running import RunningNode
from tests.support.connections import PASSWORD, create_shop
from tests.support.servers import find_program

PAGE = DOCS / "tasks" / "connections.md"
CERTIFICATE = "req -x509 -newkey ed25519 -nodes -subj /CN=client -keyout client.key -out client.pem"


@pytest.mark.campaign
def test_the_commands_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, postgresql: str, sshd: SshTunnel) -> None:
    url = asyncio.run(create_shop(postgresql, "documented", 1))
    monkeypatch.chdir(tmp_path)
    subprocess.run([find_program("openssl"), *CERTIFICATE.split()], check=True, capture_output=True)
    (task,) = read_blocks(PAGE, "toml connections")
    files = {"token.txt": "guest", "id_ed25519": sshd.private_key, "bastion.pub": sshd.host_key, "orders.toml": task}
    for name, text in (files | {"ca.pem": Path("client.pem").read_text()}).items():
        Path(name).write_text(text or "")
    script = "\n".join(COMMAND.findall("".join(read_blocks(PAGE, "sh connections"))))
    script = re.sub(r"postgresql://\S+", url, script)
    script = script.replace("tunnel@bastion.example.org", f"{sshd.user}@{sshd.host}:{sshd.port}")
    script += "\ncollect submit orders.toml --wait\ncollect connections test remote\ncollect copy remote tunneled/"
    (tmp_path / "root").mkdir()
    with closing(RunningNode(tmp_path / "root", "berlin")) as node:
        variables = {"COLLECT_URL": node.url, "PGPASSWORD": PASSWORD, "BILLING_KEY": "guest"}
        for name, value in (variables | {"XDG_CONFIG_HOME": str(tmp_path / "config")}).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
        done = subprocess.run(["/bin/sh", "-exc", script], input="", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    for folder in ("root/lake", "copies", "tunneled"):
        assert list(Path(folder, "orders").glob("*.parquet"))
