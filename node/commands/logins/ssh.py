"""Turns the options `--ssh`, `--ssh-key` and `--ssh-host-key` into an SSH tunnel or the login of an SFTP server.

The host key is the one that the caller gives, has in known_hosts, or confirms. It is never accepted silently.
"""

import asyncio
import contextlib
import getpass
import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from collect_node._plugin.remedies import Phrase
from collect_node.plugin import InvalidOption
from collect_node.schema.connections import SshTunnel
from node.commands.terminal.failures import CommandError, UsageError
from node.commands.terminal.text_files import read_text_file
from plugins.files.stores.sftp import parse_sftp_url
from plugins.shared.network.tunnel import (
    ISOLATED_OPTIONS,
    SSH_TIMEOUT,
    explain_ssh_error,
    parse_host_keys,
    parse_private_key,
)

if TYPE_CHECKING:
    from asyncssh import SSHKey

KNOWN_HOSTS_FILES = ("~/.ssh/known_hosts", "/etc/ssh/ssh_known_hosts")
DEFAULT_KEY_FILES = ("~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa")
HOST_KEY_ALGORITHMS = ("ssh-ed25519", "ecdsa-sha2-*", "rsa-sha2-*")
"""A server may have a key of each type, and presents only one in a connection."""
_SERVER = re.compile(r"(?:ssh://)?(?:(?P<user>[^:]+)@)?(?P<host>\[[0-9a-fA-F:.]+\]|[\w.-]+)(?::(?P<port>[0-9]{1,5}))?")
_PUBLIC_KEY = re.compile(r"\b(?:ssh|ecdsa|sk)-\S+ AAAA\S+")

_KEY = Phrase("ssh-key", "--ssh-key")
_ADD_KEY = Phrase("add-ssh-key", "add --ssh-key FILE")
_HOST_KEY = Phrase("ssh-host-key", "--ssh-host-key")
_ADD_HOST_KEY = Phrase("add-ssh-host-key", "add --ssh-host-key ")
SSH_VARIABLE_WORDING = {
    _KEY.name: "the key",
    _ADD_KEY.name: "set SSH_KEY_FILE=FILE",
    _HOST_KEY.name: "SSH_HOST_KEY",
    _ADD_HOST_KEY.name: "set SSH_HOST_KEY=",
}
"""For the commands that lack these options, which only `collect connections add` has."""


def build_ssh_tunnel(server: str | None, key_file: Path | None, host_key: str | None) -> SshTunnel | None:
    """Read the key, and find the host key. Returns None without `server`. Raises CommandError.

    `server`: `[user@]host[:port]`. `host_key`: a fingerprint `SHA256:...`, a public key or a line of known_hosts, or a
    file with either.
    """
    if not server:
        if key_file or host_key:
            raise UsageError("--ssh-key and --ssh-host-key need an SSH server; add --ssh user@host")
        return None

    match = _SERVER.fullmatch(server)
    port = int(match["port"] or 22) if match else 0
    if match is None or not 0 < port < 1 << 16:
        raise UsageError("--ssh must have the form user@host or user@host:port")

    ssh = SshTunnel(host=match["host"].strip("[]"), port=port, user=match["user"] or getpass.getuser())
    ssh = _add_private_key(ssh, key_file) if key_file else _add_password(ssh)
    return replace(ssh, host_key=_choose_host_keys(ssh, host_key))


def complete_sftp_login(
    url: str, given: dict[str, Any], key_file: Path | None = None, *, is_stored: bool = False
) -> dict[str, Any]:
    """Complete the table `sftp` with a key or a password, and with the host key. Raises CommandError.

    `is_stored`: it is for a named connection, which never takes the caller's default key.
    """
    try:
        ssh = parse_sftp_url(url)[0]
        table = dict(given)
    except InvalidOption as error:
        raise UsageError(f"the address {error.message}; write it as sftp://user@host/folder") from None
    table["host_key"] = _choose_host_keys(ssh, table.get("host_key") or os.environ.get("SSH_HOST_KEY"))

    if key_file or not table.keys() & {"password", "private_key"}:
        if not (key_file or os.environ.get("SSH_PASSWORD")):
            key_file = _find_key_file(takes_default=not is_stored)
        ssh = _add_private_key(ssh, key_file) if key_file else _add_password(ssh)
        table |= {name: value for name in ("password", "private_key", "passphrase") if (value := getattr(ssh, name))}
    return table


def _find_key_file(*, takes_default: bool) -> Path | None:
    """Return the key that SSH_KEY_FILE names, or else the first default key that the caller has."""
    if name := os.environ.get("SSH_KEY_FILE"):
        return Path(name)
    if not takes_default:
        return None
    defaults = (Path(os.path.expanduser(name)) for name in DEFAULT_KEY_FILES)  # noqa: PTH111 -- never raises
    return next(filter(Path.exists, defaults), None)


def _choose_host_keys(ssh: SshTunnel, given: str | None) -> str:
    keys = _parse_given_keys(ssh, given) if given else _find_known_keys(ssh) or [_confirm_host_key(ssh)]
    return "\n".join(key.export_public_key().decode().strip() for key in keys)


def _ask_secret(variable: str, prompt: str) -> str:
    with contextlib.suppress(EOFError):
        return os.environ.get(variable) or (getpass.getpass(prompt) if sys.stdin.isatty() else "")
    return ""


def _add_password(ssh: SshTunnel) -> SshTunnel:
    """Add the password from SSH_PASSWORD or a prompt. Raises UsageError if there is none.

    The caller's default key is not a fallback, because a connection's key is stored on the nodes.
    """
    if not (password := _ask_secret("SSH_PASSWORD", f"SSH password for {ssh.user}@{ssh.host} (or use --ssh-key): ")):
        raise UsageError(f"the SSH server needs a key or a password; {_ADD_KEY}, or set SSH_PASSWORD")
    return replace(ssh, password=password)


def _add_private_key(ssh: SshTunnel, file: Path) -> SshTunnel:
    text = read_text_file(file, "the SSH key")
    passphrase = None
    if _PUBLIC_KEY.match(text):
        raise UsageError(f"{_KEY} {file} is a public key; give the private key, whose name has no .pub")
    try:
        try:
            parse_private_key(text, None)
        except ValueError as error:
            if "Passphrase" not in str(error):
                raise
            if not (passphrase := _ask_secret("SSH_PASSPHRASE", f"Passphrase for {file}: ")):
                raise UsageError(f"{_KEY} {file} is encrypted; set SSH_PASSPHRASE, or use a terminal") from None
            parse_private_key(text, passphrase)
    except ValueError as error:
        raise UsageError(f"{_KEY} {file}: {error}") from None
    return replace(ssh, private_key=text, passphrase=passphrase)


def _parse_given_keys(ssh: SshTunnel, given: str) -> "list[SSHKey]":
    if given.startswith("SHA256:"):
        for algorithm in HOST_KEY_ALGORITHMS:
            if (key := _fetch_host_key(ssh, algorithm)) and key.get_fingerprint() == given.rstrip("="):
                return [key]
        raise CommandError(f"the SSH server {ssh.host}:{ssh.port} has no host key {given}; check both with its admin")
    text = given if _PUBLIC_KEY.search(given) else read_text_file(given, "the host key")
    try:
        return _match_known_hosts(ssh, text) or parse_host_keys(text)
    except ValueError as error:
        raise UsageError(f"{_HOST_KEY}: {error}") from None


def _find_known_keys(ssh: SshTunnel) -> "list[SSHKey]":
    texts = []
    for name in KNOWN_HOSTS_FILES:
        with contextlib.suppress(OSError, RuntimeError):
            texts.append(Path(name).expanduser().read_text(errors="replace"))
    return _match_known_hosts(ssh, "\n".join(texts))


def _match_known_hosts(ssh: SshTunnel, text: str) -> "list[SSHKey]":
    import asyncssh

    known_hosts = asyncssh.SSHKnownHosts()
    for line in text.splitlines():
        with contextlib.suppress(ValueError):  # as OpenSSH does
            known_hosts.load(line)
    trusted, _, revoked, *_ = known_hosts.match(ssh.host, "", None if ssh.port == 22 else ssh.port)
    return [key for key in trusted if key not in revoked]


def _confirm_host_key(ssh: SshTunnel) -> "SSHKey":
    key = next(filter(None, (_fetch_host_key(ssh, algorithm) for algorithm in HOST_KEY_ALGORITHMS)), None)
    label = f"the SSH server {ssh.host}:{ssh.port}"
    if key is None:
        raise CommandError(f"{label} has no host key of a supported type")
    text = f"{label} is not in known_hosts. Its {key.get_algorithm()} key has the fingerprint {key.get_fingerprint()}"
    if not sys.stdin.isatty():
        raise UsageError(f"{text}; if its admin confirms that, {_ADD_HOST_KEY}{key.get_fingerprint()}")
    print(f"T{text[1:]}.\nTrust this key? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("the host key was not confirmed, so nothing was changed")
    return key


def _fetch_host_key(ssh: SshTunnel, algorithm: str) -> "SSHKey | None":
    """Return the key that the server presents, or None if it has none of this type. No credentials are sent."""
    import asyncssh

    async def fetch_key() -> "SSHKey | None":
        options = asyncssh.SSHClientConnectionOptions(**ISOLATED_OPTIONS, connect_timeout=SSH_TIMEOUT)
        return await asyncssh.get_server_host_key(
            ssh.host, ssh.port, server_host_key_algs=algorithm, config=None, options=options
        )

    try:
        return asyncio.run(fetch_key())
    except asyncssh.KeyExchangeFailed:
        return None
    except (asyncssh.Error, OSError) as error:
        raise CommandError(
            f"{explain_ssh_error(ssh, error)}; if only the nodes can reach it, give its public key with {_HOST_KEY}"
        ) from None
