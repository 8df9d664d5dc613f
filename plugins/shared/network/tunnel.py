"""Opens connections through an SSH server, for all drivers.

Each connection is a pair of connected sockets: the driver gets one, and the other is relayed to an SSH channel. No port
stays open, so other users of the host and other tenants cannot enter the tunnel. The driver still knows the server by
its real name, so TLS verifies that name. The SSH server resolves it.

One SSH session carries all connections of a process. It is opened on first use and again after it breaks, and it is
closed when it is idle. The agent, the keys and the SSH configuration of the node's account are never used.
"""

import asyncio
import contextlib
import logging
import socket
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from collect_node.plugin import CollectError, Permanent, Retryable
from collect_node.schema.connections import SshTunnel
from plugins.shared.network.net import NetworkRules, SocketOpener, describe_os_error, resolve_host

if TYPE_CHECKING:
    from asyncssh import SSHClientConnection, SSHKey

SSH_TIMEOUT = 10.0
"""Seconds to connect and sign in, and again to open a channel."""
KEEPALIVE_INTERVAL = 10.0
"""Seconds between two probes of a silent SSH server. After three without an answer, the session counts as broken."""
IDLE_TIMEOUT = 30.0
"""Seconds for which a session without connections stays open."""
ISOLATED_OPTIONS: dict[str, Any] = {
    "config": None,
    "agent_path": None,
    "client_keys": None,
    "x509_trusted_certs": None,
    "x509_trusted_cert_paths": [],
    "gss_host": None,
}
"""Options of asyncssh that keep it from using anything of the account under which it runs."""
_KEY_TYPES = ("ssh-", "ecdsa-", "sk-")

logging.getLogger("asyncssh").setLevel(logging.WARNING)  # it logs each channel


class SshSession:
    """An SSH session that opens on demand. `rules` must allow the server. `address`: its address, if checked."""

    def __init__(self, ssh: SshTunnel, rules: NetworkRules | None, address: str = "") -> None:
        self._ssh = ssh
        self._rules = rules
        self._address = address
        self._label = f"the SSH server {ssh.host}:{ssh.port}"
        self._session: asyncio.Task[SSHClientConnection] | None = None
        self._users = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    def close(self) -> None:
        """End the session and its connections. The next use opens a new one."""
        task = self._session
        self._session = None
        if task is None or task.cancel():  # it was still connecting
            return
        if (session := _get_open_session(task)) is not None:
            session.close()

    def _add_user(self) -> None:
        self._users += 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def _remove_user(self) -> None:
        self._users -= 1
        if not self._users:
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT, self.close)

    async def _ensure_session(self) -> "SSHClientConnection":
        """Return the session, and open it if needed. Callers that arrive together share one attempt, and its error."""
        if self._session is None or (self._session.done() and _get_open_session(self._session) is None):
            self._session = asyncio.create_task(self._open_session())
            self._session.add_done_callback(_get_open_session)  # marks an error as seen, in case all callers have left
        return await asyncio.shield(self._session)

    async def _open_session(self) -> "SSHClientConnection":
        import asyncssh

        ssh = self._ssh
        try:
            host_keys = parse_host_keys(ssh.host_key or "")
            key = (
                await asyncio.to_thread(parse_private_key, ssh.private_key, ssh.passphrase) if ssh.private_key else None
            )
            address = self._address or await resolve_host(self._rules, ssh.host, ssh.port)
            options: dict[str, Any] = ISOLATED_OPTIONS | {"client_keys": key and [key]}
            return await asyncssh.connect(
                address,
                ssh.port,
                **options,
                username=ssh.user,
                password=ssh.password,
                known_hosts=(host_keys, [], []),
                encryption_algs="^aes128-gcm@openssh.com,aes256-gcm@openssh.com",  # the fastest in asyncssh
                compression_algs=["none"],
                connect_timeout=SSH_TIMEOUT,
                keepalive_interval=KEEPALIVE_INTERVAL,
            )
        except CollectError as error:
            raise type(error)(f"{self._label}: {error}", code=error.code, fault=error.fault) from None
        except (asyncssh.Error, OSError, ValueError) as error:
            raise explain_ssh_error(ssh, error, self._suggest_host_key()) from None

    def _suggest_host_key(self) -> str:
        """Return the `alternative` of `explain_ssh_error`."""
        return ""


class Tunnel(SshSession):
    """An SSH session that forwards connections.

    `rules` must allow the SSH server, and must not deny a target that is given as an IP address.
    """

    _rules: NetworkRules

    async def open_socket(self, host: str, port: int) -> socket.socket:
        """Return a TCP socket that leads to this server. The caller closes it. Raises CollectError."""
        import asyncssh

        self._rules.check_tunnel_target(host, port)
        self._add_user()
        try:
            session = await self._ensure_session()
            try:
                return await self._open_channel(session, host, port)
            except asyncssh.Error:
                if not session.is_closed():
                    raise
                return await self._open_channel(await self._ensure_session(), host, port)
        except (asyncssh.Error, OSError) as error:
            raise self._explain_channel_error(error, f"{host}:{port}") from None
        finally:
            self._remove_user()

    async def _open_channel(self, session: "SSHClientConnection", host: str, port: int) -> socket.socket:
        own, other = await _create_socket_pair()
        with contextlib.ExitStack() as on_error:
            on_error.enter_context(other)
            _, local = await asyncio.get_running_loop().connect_accepted_socket(_LocalEnd, own)
            self._add_user()
            local.on_close = self._remove_user
            on_error.callback(local.transport.abort)
            async with asyncio.timeout(SSH_TIMEOUT):
                await session.create_connection(lambda: _ChannelEnd(local), host, port)  # type: ignore[arg-type, return-value]  # it has the methods of a session
            on_error.pop_all()
        return other

    def _explain_channel_error(self, error: Exception, target: str) -> CollectError:
        import asyncssh

        if getattr(error, "code", None) == asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED:
            return Permanent(
                f"{self._label} does not allow a tunnel to {target}; "
                "check AllowTcpForwarding and PermitOpen in its sshd_config, and the options of the authorized key",
                code="ssh",
            )
        return Retryable(
            f"{self._label} cannot reach {target}: {str(error) or 'no answer'}; "
            "check the host and the port in the URL, as the SSH server sees them",
            code="unreachable",
        )


def _get_open_session(task: "asyncio.Task[SSHClientConnection]") -> "SSHClientConnection | None":
    return None if task.cancelled() or task.exception() or task.result().is_closed() else task.result()


class _RelayEnd(asyncio.Protocol):
    """Passes what it receives to `peer`, and stops the peer's reading while its own transport is full."""

    transport: asyncio.Transport
    peer: "_RelayEnd | None" = None
    is_closed = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes, _datatype: object = None) -> None:
        if self.peer is not None and not self.peer.transport.is_closing():
            self.peer.transport.write(data)

    def pause_writing(self) -> None:
        if self.peer is not None and not self.peer.is_closed:
            self.peer.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.peer is not None and not self.peer.is_closed:
            self.peer.transport.resume_reading()


class _LocalEnd(_RelayEnd):
    on_close: Callable[[], None] | None = None

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- the protocol's
        self.is_closed = True
        if self.peer is not None:
            self.peer.transport.close()
        if self.on_close is not None:
            self.on_close()


class _ChannelEnd(_RelayEnd):
    def __init__(self, local: _LocalEnd) -> None:
        self._local = self.peer = local

    def session_started(self) -> None:
        self._local.peer = self

    def eof_received(self) -> bool:
        self._local.transport.close()
        return False

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 -- the protocol's
        """Reset the driver's connection, unless the server has ended it, so that a break is not taken for the end."""
        self.is_closed = True
        transport = self._local.transport
        if not transport.is_closing():
            with contextlib.suppress(OSError):
                transport.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                )
            transport.abort()


async def _create_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Connect two TCP sockets. `socket.socketpair` gives Unix sockets, on which the drivers' TCP options fail."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as on_error:
        client = on_error.enter_context(socket.socket())
        for unconnected in (listener, client):
            unconnected.setblocking(False)
        await loop.sock_connect(client, listener.getsockname())
        while True:
            accepted, peer = await loop.sock_accept(listener)
            if peer == client.getsockname():
                on_error.pop_all()
                for end in (accepted, client):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return accepted, client
            accepted.close()  # another process was faster


def parse_host_keys(text: str) -> "list[SSHKey]":
    """Parse public keys, one on each line. Raises ValueError, also if there is none."""
    import asyncssh

    try:
        keys = [asyncssh.import_public_key(line) for line in text.splitlines() if line.startswith(_KEY_TYPES)]
    except ValueError:
        keys = []
    if not keys:
        raise ValueError(
            "the host key is missing or invalid; give the server's public key, as in 'ssh-ed25519 AAAA...'"
        )
    return keys


def parse_private_key(text: str, passphrase: str | None) -> "SSHKey":
    """Parse the contents of a key file. Raises ValueError."""
    import asyncssh

    try:
        return asyncssh.import_private_key(text, passphrase)
    except ValueError as error:
        raise ValueError(f"the private key cannot be used ({error}); check the key file and its passphrase") from None


def explain_ssh_error(ssh: SshTunnel, error: Exception, alternative: str = "") -> CollectError:
    """Build the error for a session that could not be opened. `alternative`: another way to accept a new host key."""
    import asyncssh

    label = f"the SSH server {ssh.host}:{ssh.port}"
    if isinstance(error, asyncssh.HostKeyNotVerifiable) or "host key algorithm" in str(error):
        return Permanent(
            f"{label} does not have the expected host key, so someone may be intercepting the connection; if its key "
            f"was changed on purpose, {alternative}add the connection again with the new --ssh-host-key",
            code="ssh",
        )
    if isinstance(error, asyncssh.PermissionDenied):
        return Permanent(
            f"{label} refused the login of {ssh.user}; check the SSH user, and the key or password", code="ssh"
        )
    if isinstance(error, ValueError | asyncssh.KeyExchangeFailed):
        return Permanent(f"{label}: {error}", code="ssh")
    reason = (isinstance(error, OSError) and describe_os_error(error)) or str(error) or "no answer"
    return Retryable(f"cannot connect to {label}: {reason}; check its host and port", code="unreachable")


class TunnelLoop:
    """Stands in for the event loop of a driver that takes no socket, so that its connections go through the tunnel."""

    def __init__(self, tunnel: SocketOpener) -> None:
        self._tunnel = tunnel
        self._loop = asyncio.get_running_loop()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def create_connection(self, factory: Any, host: str = "", port: int = 0, **options: Any) -> Any:
        if host:
            options["sock"] = await self._tunnel.open_socket(host, port)
            options.setdefault("server_hostname", host if options.get("ssl") else None)
        return await self._loop.create_connection(factory, **options)
