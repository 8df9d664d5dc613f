"""The host key of a tunnel is given, known or confirmed."""

import io
import subprocess
from pathlib import Path

import pytest

from collect_node.schema.connections import SshTunnel
from node.commands.logins.ssh import build_ssh_tunnel
from node.commands.terminal.failures import CommandError


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_the_host_key_is_never_accepted_silently(
    sshd: SshTunnel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSH_PASSWORD", "pw")

    def find_key(given: str | None = None) -> list[str]:
        tunnel = build_ssh_tunnel(f"me@127.0.0.1:{sshd.port}", None, given)
        assert tunnel is not None
        return (tunnel.host_key or "").split()[:2]

    scan = subprocess.check_output(["ssh-keyscan", "-H", "-ted25519", f"-p{sshd.port}", "127.0.0.1"], text=True)
    fingerprint = subprocess.check_output(["ssh-keygen", "-lf-"], input=scan, text=True).split()[1]
    with pytest.raises(CommandError) as caught:
        find_key()
    assert f"--ssh-host-key {fingerprint}" in str(caught.value)
    with pytest.raises(CommandError, match="has no host key"):
        find_key("SHA256:other")
    monkeypatch.setattr("sys.stdin", Terminal("\nyes\n"))
    with pytest.raises(CommandError, match="not confirmed"):
        find_key()
    expected = (sshd.host_key or "").split()[:2]
    assert find_key() == find_key(fingerprint) == find_key(scan) == find_key(sshd.host_key) == expected
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/known_hosts").write_text(f"broken\n{scan}")
    assert find_key() == find_key("~/.ssh/known_hosts") == expected
    with pytest.raises(CommandError, match="missing or invalid"):
        build_ssh_tunnel("me@another.example", None, "~/.ssh/known_hosts")


def test_an_encrypted_key_needs_its_passphrase(
    sshd: SshTunnel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    subprocess.run(["ssh-keygen", "-q", "-a1", "-N", "open sesame", "-ted25519", "-fkey"], cwd=tmp_path, check=True)
    for name, passphrase, text in (
        ("key.pub", "", "public key"),
        ("key", "", "SSH_PASSPHRASE"),
        ("key", "x", "cannot be"),
    ):
        monkeypatch.setenv("SSH_PASSPHRASE", passphrase)
        with pytest.raises(CommandError, match=text):
            build_ssh_tunnel("host", tmp_path / name, sshd.host_key)
    monkeypatch.setenv("SSH_PASSPHRASE", "open sesame")
    tunnel = build_ssh_tunnel("me@[::1]:2222", tmp_path / "key", sshd.host_key)
    assert tunnel is not None
    assert (tunnel.user, tunnel.host, tunnel.port, tunnel.passphrase) == ("me", "::1", 2222, "open sesame")
