"""Loads node.toml into a typed `Config`, and reports every error at once.

`KEYS` lists every key with its parser. The structs below hold types and defaults. `_conflicts`
has the rules between keys.
"""

import os
import pwd
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import psutil

from collect_node.plugin import MAX_DOWNLOAD
from collect_node.schema.cluster import NODE_ROLES
from node.config import values as v
from node.config.sources import ConfigError, ConfigItem, Entry, current_folder, gather, is_there
from node.config.stores import STORE_KEYS, StoreConfig, stores_of
from node.config.values import Address

__all__ = ["Address", "Config", "ConfigError", "ConfigItem", "example_text", "load"]

NAME = v.text(r"[A-Za-z0-9._-]{1,63}", "1 to 63 letters, digits or . _ -")

KEYS: dict[str, v.Parser] = {
    "node.name": NAME,
    "node.data_dir": v.path,
    "node.region": v.text(r"[a-z0-9]{1,9}", "1 to 9 lower-case letters or digits"),
    "node.zone": v.text(r"[A-Za-z0-9._-]{0,32}", "at most 32 letters, digits or . _ -"),
    "node.weight": v.number(0.01, 100),
    "node.labels": v.labels,
    "node.roles": v.some_of(*NODE_ROLES),
    "http.bind": v.address("127.0.0.1"),
    "http.advertise": v.reachable(65535),
    "http.token_file": v.existing_file,
    "http.tls_cert": v.existing_file,
    "http.tls_key": v.existing_file,
    "http.insecure": v.flag,
    "mesh.bind": v.address("0.0.0.0", 65533),  # noqa: S104  (the mesh plane is encrypted and admits members only)
    "mesh.advertise": v.reachable(65533),
    "mesh.seeds": v.seeds,
    "mesh.mdns": v.flag,
    "mesh.key_file": v.file_or_pipe,
    "gossip.profile": v.choice("local", "lan", "wan"),
    "state.replicas": v.integer(1, 7),
    "state.durability": v.integer(1, 2),
    "state.retention": v.period(60.0),
    "state.region_takeover": v.period(1.0),
    "state.audit_retention": v.period(60.0),
    "encryption.key": v.key_source,
    "encryption.old_key": v.key_source,
    "encryption.state": v.flag,
    "backup.url": v.folder_or_bucket,
    "backup.recipients": v.recipients,
    "backup.keep": v.period(86_400.0),
    "resources.workers": v.integer(0, 256),
    "resources.worker_memory": v.memory,
    "resources.concurrency": v.integer(1, 10_000),
    "roots.*.path": v.folder,
    "roots.*.shared": v.flag,
    "network.allow": v.networks,
    "network.deny": v.networks,
    "network.proxy": v.text(
        r"(https?://[^\s/]+/?)?", "the URL of a proxy, such as http://proxy.example.com:3128"
    ),
    "network.no_proxy": v.texts,
    "network.ca_file": v.authorities,
    "network.max_download": v.positive_size,
    **STORE_KEYS,
    "exec.programs": v.programs,
    "log.level": v.choice("debug", "info", "warning", "error"),
    "log.format": v.choice("text", "json"),
}


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """This node's name, place and capacity. `weight`: its share of slots and shards, relative to other nodes."""

    name: str
    data_dir: Path
    region: str = "local"
    zone: str = ""
    weight: float = 1.0
    labels: dict[str, str] = {}
    roles: tuple[str, ...] = NODE_ROLES


class HttpConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The HTTP API.

    `token_file`: holds the bearer token, in place of the node's own.
    `insecure`: allow plain HTTP on an address other than loopback.
    """

    bind: Address = Address("127.0.0.1", 8700)
    advertise: Address | None = None
    token_file: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    insecure: bool = False


class MeshConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How this node meets the others. `bind`: it uses this port and the next two; port 0 picks free ports."""

    bind: Address = Address("0.0.0.0", 8701)  # noqa: S104
    advertise: Address | None = None
    seeds: tuple[str, ...] = ()
    mdns: bool = True
    key_file: Path | None = None


class GossipConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`profile`: timing of failure detection: `local` (all nodes on one host), `lan` or `wan`."""

    profile: str = "lan"


class StateConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How tasks are stored.

    `replicas`: copies of each slot. `durability`: disks that a submit waits for. `retention`:
    seconds for which an unnamed task is kept after it ends. `region_takeover`: seconds after which another region
    continues the tasks of a dead region. `audit_retention`: seconds for which the audit log is kept.
    """

    replicas: int = 3
    durability: int = 2
    retention: float = 30 * 86_400.0
    region_takeover: float = 60.0
    audit_retention: float = 90 * 86_400.0


class EncryptionConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`key`, `old_key`: where the key of the data directory comes from. `state`: also encrypt log and archive."""

    key: str = ""
    old_key: str = ""
    state: bool = False

    @property
    def files(self) -> list[Path]:
        return [
            Path(key.removeprefix("file:")) for key in (self.key, self.old_key) if key.startswith("file:")
        ]


class BackupConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`url`: a folder or a bucket; empty for no backup. `recipients`: age public keys. `keep`: seconds."""

    url: str = ""
    recipients: tuple[str, ...] = ()
    keep: float = 30 * 86_400.0


class ResourcesConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`workers`: processes that run shards; 0 in the file means one per CPU. `worker_memory`: bytes that one of them
    may use; 0 in the file means half of the host's memory. `concurrency`: shards that run at once.
    """

    workers: int
    worker_memory: int
    concurrency: int = 64


class RootConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A folder that plugins may use. `shared`: it is the same folder on every node that declares this root."""

    path: Path
    shared: bool = False


class NetworkConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How plugins reach other hosts.

    `allow`, `deny`: CIDR networks that they may or must not connect to, besides the built-in rules. `proxy`: where HTTP
    requests go, except those to the domains in `no_proxy`. `ca_file`: extra certificates to trust. `max_download`: the
    most bytes that a plugin may copy from one response.
    """

    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()
    proxy: str = ""
    no_proxy: tuple[str, ...] = ()
    ca_file: Path | None = None
    max_download: int = MAX_DOWNLOAD


class ExecConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`programs`: name -> command of the programs that tasks may run."""

    programs: dict[str, tuple[str, ...]] = {}


class LogConfig(msgspec.Struct, frozen=True, kw_only=True):
    level: str = "info"
    format: str = "text"


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """All of node.toml. `source`: the file that was read, or None."""

    source: Path | None
    node: NodeConfig
    http: HttpConfig
    mesh: MeshConfig
    gossip: GossipConfig
    state: StateConfig
    encryption: EncryptionConfig
    backup: BackupConfig
    resources: ResourcesConfig
    roots: dict[str, RootConfig]
    network: NetworkConfig
    stores: dict[str, StoreConfig] = {}
    exec: ExecConfig
    log: LogConfig


def load(
    path: Path | None, environ: Mapping[str, str], flags: Mapping[str, Any], *, cwd: Path | None = None
) -> Config:
    """Return the configuration of this node. Raises ConfigError with every error.

    `flags`: "section.key" -> text or list of texts. `path` None: read `node.toml` in the current folder (`cwd`) if
    it exists. Relative paths in the file start at the file's folder, all others at `cwd`.
    """
    cwd = cwd or current_folder()
    if path is None and is_there(cwd / "node.toml"):
        path = cwd / "node.toml"
    entries, items = gather(path, environ, flags, known=list(KEYS), cwd=cwd)
    values = _parse(entries, items)
    items += _conflicts(values, entries)
    if items:
        raise ConfigError(items)
    return _build(path, values, cwd)


def example_text() -> str:
    """Return a commented node.toml with every key. Used unchanged, it keeps all defaults."""
    return (Path(__file__).parent / "example.toml").read_text(encoding="utf-8")


def _parse(entries: Mapping[str, Entry], items: list[ConfigItem]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for key, entry in entries.items():
        section, *_, name = key.split(".")
        parser = KEYS[key if key in KEYS else f"{section}.*.{name}"]
        try:
            values[key] = parser(entry.raw, entry.base)
        except ValueError as error:
            items.append(ConfigItem(where=entry.where, key=key, value=entry.raw, message=f"must be {error}"))
    return values


def _conflicts(values: Mapping[str, Any], entries: Mapping[str, Entry]) -> list[ConfigItem]:
    """Errors in combinations of keys whose values are each valid on their own."""

    def item(key: str, message: str) -> ConfigItem:
        entry = entries.get(key)
        where = entry.where if entry else "default"
        value = values.get(key)
        shown = str(value) if isinstance(value, Address) else value
        return ConfigItem(where=where, key=key, value=shown, message=message)

    mistakes = []
    replicas, durability = values.get("state.replicas", 3), values.get("state.durability", 2)
    if replicas < durability:
        mistakes.append(item("state.replicas", f"must be at least state.durability, which is {durability}"))
    for one, other in (("http.tls_cert", "http.tls_key"), ("http.tls_key", "http.tls_cert")):
        if values.get(one) and not _given(entries, other):
            mistakes.append(item(one, f"needs {other} as well"))
    if values.get("encryption.state") and not _given(entries, "encryption.key"):
        mistakes.append(item("encryption.state", "needs encryption.key as well"))
    if values.get("backup.url") and not ("backup.recipients" in entries and entries["backup.recipients"].raw):
        mistakes.append(item("backup.url", "needs backup.recipients as well; `collect backup key` makes one"))
    bind = values.get("http.bind", Address("127.0.0.1", 8700))
    if not (bind.loopback or _given(entries, "http.tls_cert") or values.get("http.insecure")):
        remedy = "set http.tls_cert and http.tls_key, or http.insecure = true if something else encrypts"
        mistakes.append(item("http.bind", f"is not a loopback address: {remedy}"))
    mesh = values.get("mesh.bind", Address("0.0.0.0", v.MESH_PORT))  # noqa: S104
    if mesh.port and 0 <= bind.port - mesh.port < v.MESH_PORTS and _one_host(bind, mesh):
        ports = f"mesh.bind uses ports {mesh.port} to {mesh.port + v.MESH_PORTS - 1}"
        blame_http = "http.bind" in values or "mesh.bind" not in values
        mistakes.append(
            item("http.bind", f"is in the way: {ports}; choose a port outside this range")
            if blame_http
            else item("mesh.bind", f"overlaps with http.bind {bind}: {ports}; choose other ports")
        )
    mistakes += [
        item(key, f"needs roots.{key.split('.')[1]}.path as well")
        for key in values
        if key.endswith(".shared") and key.removesuffix("shared") + "path" not in entries
    ]
    mistakes += [
        item(key, f"needs {url} as well")
        for key in values
        if key in STORE_KEYS and (url := key.rpartition(".")[0] + ".url") not in entries
    ]
    return mistakes


def _one_host(one: Address, other: Address) -> bool:
    """Whether the same port would collide on both addresses. Two names for one host are not recognised."""
    hosts = {"127.0.0.1" if address.host == "localhost" else address.host for address in (one, other)}
    return len(hosts) == 1 or any(address.wild for address in (one, other))


def _given(entries: Mapping[str, Entry], key: str) -> bool:
    """Whether the user set `key`. An invalid value counts; it is reported separately."""
    return key in entries and entries[key].raw != ""


def _build(source: Path | None, values: Mapping[str, Any], cwd: Path) -> Config:
    def section(name: str) -> dict[str, Any]:
        prefix = name + "."
        return {key.removeprefix(prefix): value for key, value in values.items() if key.startswith(prefix)}

    node = {"name": _host_name(), **section("node")}
    node["data_dir"] = node.get("data_dir") or Path("~/.local/share/collect-node").expanduser()
    resources = section("resources")
    resources["workers"] = resources.get("workers") or os.cpu_count() or 1
    resources["worker_memory"] = resources.get("worker_memory") or psutil.virtual_memory().total // 2
    return Config(
        source=source,
        node=NodeConfig(**node),
        http=HttpConfig(**section("http")),
        mesh=MeshConfig(**section("mesh")),
        gossip=GossipConfig(**section("gossip")),
        state=StateConfig(**section("state")),
        encryption=EncryptionConfig(**section("encryption")),
        backup=BackupConfig(**section("backup")),
        resources=ResourcesConfig(**resources),
        roots=_roots(section("roots"), cwd),
        network=NetworkConfig(**section("network")),
        stores=stores_of(section("stores")),
        exec=ExecConfig(**section("exec")),
        log=LogConfig(**section("log")),
    )


def is_home(folder: Path) -> bool:
    """Whether the folder is this user's home, or holds any user's SSH keys."""
    try:
        home = Path(pwd.getpwuid(os.getuid()).pw_dir)
    except KeyError:  # a container's user may have no passwd entry
        home = None
    return (folder / ".ssh").exists() or folder == home


def _roots(values: Mapping[str, Any], cwd: Path) -> dict[str, RootConfig]:
    """The declared roots. If none is named `default`, the current folder becomes it, unless it is `/` or the home of a
    user: tasks could read the user's keys there.
    """
    roots = {
        key.removesuffix(".path"): RootConfig(
            path=value, shared=values.get(key.removesuffix("path") + "shared", False)
        )
        for key, value in values.items()
        if key.endswith(".path")
    }
    if "default" not in roots and cwd != Path("/") and not is_home(cwd):
        roots["default"] = RootConfig(path=cwd)
    return dict(sorted(roots.items()))


def _host_name() -> str:
    name = "".join(c if c.isascii() and (c.isalnum() or c in "._-") else "-" for c in socket.gethostname())
    return name[:63] or "node"
