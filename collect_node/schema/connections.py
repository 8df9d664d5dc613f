"""Named connections: the address of a system, with the credentials and the settings needed to reach it."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}"
ALL_NODES = "*"
"""As the only item of `nodes`, it lifts an earlier limit."""


class SshTunnel(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """An SSH server through which a connection is made.

    - `private_key`, `passphrase`: the contents of the user's key file, and the passphrase that decrypts it.
    - `password`: the password of the user, as an alternative to a key.
    - `host_key`: the public key that the server must present, such as `ssh-ed25519 AAAA...`.
    """

    host: str
    port: Annotated[int, Meta(ge=1, le=65_535)] = 22
    user: str
    private_key: str | None = None
    passphrase: str | None = None
    password: str | None = None
    host_key: str | None = None

    def __repr__(self) -> str:
        return f"SshTunnel({self.user}@{self.host}:{self.port})"


class TlsFiles(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The contents of PEM files: the certificate authority to trust, and a client certificate with its private key."""

    ca: str | None = None
    cert: str | None = None
    key: str | None = None

    def __repr__(self) -> str:
        return "TlsFiles(...)"


class ConnectionSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A connection with its credentials. The API accepts it, and never returns it.

    - `url`: the address. Its scheme selects the plugin. A password in it is moved to `password`.
    - `options`: further options of the plugin, such as `headers` or `auth` for an HTTP API. Credentials in them are
      plain strings.
    - `nodes`: the names of the only nodes that store the connection. By default all nodes do, including later ones.
      A connection that is replaced keeps its limit, unless this is `["*"]`.
    - `allow_sql`: whether tasks may run SQL steps on this connection.
    - `credentials`: in place of a password, the NAME of a section `[credentials.NAME]` in the `node.toml` of the nodes,
      which has an AWS role or a command. Only an admin of the whole mesh may set it.
    - `proxy`: the URL is that of an HTTP or SOCKS5 proxy. Only an admin of the whole mesh may add one.
    """

    url: str
    password: str | None = None
    options: dict[str, Any] = {}
    tls: TlsFiles | None = None
    ssh: SshTunnel | None = None
    nodes: tuple[str, ...] = ()
    allow_sql: bool = False
    credentials: Annotated[str, Meta(pattern=f"^{NAME_PATTERN}$")] | None = None
    proxy: bool = False

    def __repr__(self) -> str:
        return "ConnectionSpec(...)"


class ConnectionPatch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Changes of a connection; see `ConnectionSpec`. What is left out stays as it is.

    `options` are merged into the stored ones, and null removes one. For `tls` and `ssh`, null removes the setting.
    """

    url: str | None = None
    password: str | None = None
    options: dict[str, Any] = {}
    tls: TlsFiles | None = None
    ssh: SshTunnel | None = None
    nodes: tuple[str, ...] = ()
    allow_sql: bool | None = None

    def __repr__(self) -> str:
        return "ConnectionPatch(...)"


class ConnectionInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A connection, without its credentials.

    - `options`: the names of the further plugin options that it sets.
    - `ssh`: the SSH server as `user@host:port`, or null.
    - `tls`: the TLS files that it has, out of `ca`, `cert` and `key`.
    - `tls_mode`: the value of its option `tls`. The list of all connections leaves it out.
    - `credentials`: the section of `node.toml` that has its role or its command, or null.
    - `granted`: an admin of the whole mesh has added it, so its host and port are allowed even if they are private.
    - `proxy`: it is a proxy, which a source names with its option `proxy`.
    - `limited_to`: the only nodes that may store it, or an empty list. `nodes` names the live nodes that have it.
    - `place`: a hash of its servers and its database. `fingerprint` is the same, unless the database has only moved.
    - `moved_ms`: when it last changed to another database, in Unix milliseconds, or 0.
    - `plugin`: the default plugin. It is empty for a file store, where the format of the files chooses the plugin.
    - `tasks`: the unfinished and scheduled tasks that use it, if they were asked for. At most 21 are named.
    """

    name: str
    tenant: str = "default"
    url: str
    plugin: str
    options: tuple[str, ...] = ()
    ssh: str | None = None
    tls: tuple[str, ...] = ()
    tls_mode: str | msgspec.UnsetType = msgspec.UNSET
    allow_sql: bool = False
    credentials: str | None = None
    granted: bool = False
    proxy: bool = False
    limited_to: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    fingerprint: str = ""
    place: str = ""
    moved_ms: int = 0
    tasks: tuple[str, ...] = ()


class ConnectionChange(msgspec.Struct, kw_only=True):
    """The `nodes` that have stored or removed a connection. `failed` maps each other node's name to its error.

    `pending` names the nodes that are away, and get the change when they return. `notes` tell of settings that
    the node has chosen, such as `tls`.
    """

    connection: ConnectionInfo
    nodes: list[str]
    failed: dict[str, str]
    pending: list[str] = []
    warnings: list[str] = []
    notes: list[str] = []


class ConnectionStream(msgspec.Struct, kw_only=True):
    """A table, a collection or a file. `records` is an estimate, or null if the system has none.

    - `cursor`: the column that seems to hold the time of the last change, or null. `cursors`: all that could be one.
    - `skipped`: why a task for the whole database cannot copy it, or "".
    - `bytes`: its size on the server without indexes, or null if that is not known.
    """

    name: str
    records: int | None = None
    key: list[str] = []
    cursor: str | None = None
    cursors: list[str] = []
    skipped: str = ""
    bytes: int | None = None


class ConnectionAttempt(msgspec.Struct):
    """A node that has tried a connection. `error` is null if it has connected."""

    node: str
    error: str | None = None


class ConnectionTest(msgspec.Struct, kw_only=True):
    """A test that has succeeded on `node`. `attempts` has all nodes that have tried, and some of them may have failed.

    `streams` is filled only if they were asked for. `schemas` then names the other SQL schemas that have tables.
    Without them, `read_only` says why the user cannot create tables in the schema. Only PostgreSQL is asked for that.
    `tls` is filled only in the test that adding a database starts: the strongest value of that option that works.
    """

    node: str = ""
    note: str = ""
    streams: list[ConnectionStream] = []
    schemas: list[str] = []
    read_only: str = ""
    tls: str = ""
    attempts: list[ConnectionAttempt] = []
