"""Declares every key of node.toml, loads them into a typed `Config`, and reports every error at once.

Environment variables, flags and node.example.toml derive from these declarations, as `node.config.keys` describes.
The docstring of a section appears in the example file, and the first sentence of a key is the help of its flag.
"""

import re
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
import psutil

from collect_node._plugin.context import MAX_DOWNLOAD
from collect_node._plugin.hosts import is_loopback
from collect_node._plugin.options import about
from collect_node.platform.capacity import count_cores, limit_memory
from collect_node.platform.machine import find_home_folder
from collect_node.schema.cluster import NODE_ROLES
from node.config import values as v
from node.config.credentials import CredentialsConfig, find_credential_conflicts
from node.config.keys import Flag, format_section, list_keys
from node.config.sources import (
    ConfigError,
    ConfigItem,
    RawSetting,
    gather_settings,
    get_current_folder,
    is_path_present,
)
from node.config.stores import STORES, StoreConfig
from node.config.values import Address

__all__ = ["Address", "Config", "ConfigError", "ConfigItem", "load_config", "read_example_config"]

DAY = 86_400.0
EXAMPLE_HEADER = """\
# Configuration of a collect-node. It lists every key with its default value; leave out a key to keep its default.
# A flag overrides an environment variable (COLLECT_<SECTION>__<KEY>), which overrides this file.
# Check this file with `collect-node --config node.toml --check`. Relative paths start at the folder of this file."""


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The name, location and capacity of this node."""

    name: Annotated[
        str,
        about("Name of this node in lists; by default the host name. Letters, digits and . _ -", "collector-1"),
        v.make_text_parser(r"[A-Za-z0-9._-]{1,63}", "1 to 63 letters, digits or . _ -"),
        Flag("--name", "NAME"),
    ] = ""
    data_dir: Annotated[
        Path,
        about("Folder for this node's keys, log and archive. Give each node its own."),
        v.parse_path,
        Flag("--data-dir", "DIR"),
    ] = Path("~/.local/share/collect-node")
    region: Annotated[
        str,
        about(
            "Region of this node, in 1 to 9 lower-case letters or digits. Each task has a home region, whose nodes "
            "store and run it. A node in another region keeps one more copy, a few seconds old."
        ),
        v.make_text_parser(r"[a-z0-9]{1,9}", "1 to 9 lower-case letters or digits"),
        Flag("--region", "NAME"),
    ] = "local"
    zone: Annotated[
        str,
        about("Rack or availability zone of this node. The copies of a task are spread over zones."),
        v.make_text_parser(r"[A-Za-z0-9._-]{0,32}", "at most 32 letters, digits or . _ -"),
        Flag("--zone", "NAME"),
    ] = ""
    weight: Annotated[
        float,
        about("This node's share of tasks and shards relative to other nodes, 0.01 to 100."),
        v.make_float_parser(0.01, 100),
    ] = 1.0
    labels: Annotated[
        dict[str, str], about('Labels for the [placement] of tasks, such as { disk = "ssd" }.'), v.parse_labels
    ] = {}
    roles: Annotated[
        tuple[str, ...],
        about(
            'What this node does. "api" answers the HTTP API, "collect" runs sources and sinks, "store" keeps tasks.'
        ),
        v.make_subset_parser(*NODE_ROLES),
        Flag("--roles", "LIST"),
    ] = NODE_ROLES


class HttpConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The HTTP API. On an address other than loopback it needs TLS, or insecure = true."""

    bind: Annotated[
        Address,
        about("Address of the HTTP API; port 0 picks a free port and prints it."),
        v.make_address_parser("127.0.0.1"),
        Flag("--http", "HOST:PORT"),
    ] = Address("127.0.0.1", 8700)
    advertise: Annotated[
        Address | None,
        about("Address at which others reach the HTTP API, if it differs (NAT, containers)."),
        v.make_advertise_parser(65535),
        Flag("--advertise-http", "HOST:PORT"),
    ] = None
    token_file: Annotated[
        Path | None,
        about(
            "File with the bearer token that API clients must send. One line, mode 0600. Empty: all nodes share a "
            "token, which each writes to `api.token` in its data directory. `collect` finds it there."
        ),
        v.parse_existing_file,
        Flag("--http-token-file", "FILE"),
    ] = None
    tls_cert: Annotated[
        Path | None,
        about("Certificate chain in PEM. A renewed file is loaded within seconds."),
        v.parse_existing_file,
    ] = None
    tls_key: Annotated[Path | None, about("Private key of the certificate, in PEM."), v.parse_existing_file] = None
    insecure: Annotated[
        bool, about("Allow plain HTTP on any address, for example behind a proxy that handles TLS."), v.parse_flag
    ] = False


class MeshConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How this node finds the other nodes."""

    bind: Annotated[
        Address,
        about("Address of the mesh port; the next two ports are used too. Port 0 picks three free ports."),
        v.make_address_parser("0.0.0.0", 65533),  # noqa: S104  (the mesh plane is encrypted and admits members only)
        Flag("--mesh", "HOST:PORT"),
    ] = Address("0.0.0.0", v.MESH_PORT)  # noqa: S104
    advertise: Annotated[
        Address | None,
        about("Address at which other nodes reach the mesh port, if it differs."),
        v.make_advertise_parser(65533),
        Flag("--advertise-mesh", "HOST:PORT"),
    ] = None
    seeds: Annotated[
        tuple[str, ...],
        about('Nodes to contact first. Each is "host:port" or a DNS name, of which all addresses are tried.'),
        v.parse_seeds,
        Flag("--seed", "HOST[:PORT]", repeatable=True),
    ] = ()
    mdns: Annotated[bool, about("Search the local network for a mesh."), v.parse_flag, Flag("--no-mdns")] = True
    key_file: Annotated[
        Path | None,
        about(
            "File with the key of the mesh. Nodes with the same key find and join each other. To add a single host, a "
            "one-time token is safer: run `collect token join` on a member, then `collect-node --join TOKEN` here. "
            "After `collect token rotate`, members get the new key automatically and ignore this file. To add more "
            "nodes with a key file, copy `cluster.key` again from a member's data directory."
        ),
        v.parse_file_or_pipe,
        Flag("--key-file", "FILE"),
    ] = None


class SitesConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The HTTPS port that sites dial. It opens with the first `collect sites add`, and serves only sites."""

    bind: Annotated[
        Address | None,
        about(
            f"Address of the port for sites. By default port {v.SITES_PORT} on the host of `mesh.bind`; if that is "
            "taken, a free port, which the node keeps."
        ),
        v.make_optional_parser(v.make_address_parser("0.0.0.0")),  # noqa: S104  (only sites are admitted)
        Flag("--sites", "HOST:PORT"),
    ] = None
    advertise: Annotated[
        Address | None,
        about("Address at which sites reach that port, if it differs (NAT, containers)."),
        v.make_advertise_parser(65535),
        Flag("--advertise-sites", "HOST:PORT"),
    ] = None
    tls_cert: Annotated[
        Path | None,
        about("Certificate chain in PEM. By default the mesh issues its own, which sites trust through their token."),
        v.parse_existing_file,
    ] = None
    tls_key: Annotated[Path | None, about("Private key of the certificate, in PEM."), v.parse_existing_file] = None


class GossipConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Failure detection. Slower timing tolerates a worse network, but work moves away from a dead node later."""

    profile: Annotated[
        str,
        about('Timing of failure detection: "local" (all nodes on one host), "lan" or "wan".'),
        v.make_choice_parser("local", "lan", "wan"),
        Flag("--profile", "NAME"),
    ] = "lan"


class StateConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How tasks are stored, and for how long."""

    replicas: Annotated[
        int,
        about(
            "Copies of each task in its region, 1 to 7. More survive more failures, but cost disk space and traffic."
        ),
        v.make_int_parser(1, 7),
    ] = 3
    durability: Annotated[
        int,
        about(
            "Disks that a submit waits for, 1 or 2. If no second disk has the task within a second, the task is "
            "accepted on one. To be refused in that case, submit with `--durability 2`."
        ),
        v.make_int_parser(1, 2),
    ] = 2
    retention: Annotated[
        float,
        about(
            'How long an unnamed task is kept after it ends, at least "1m". Named tasks stay until you delete them. '
            "A task takes about 900 bytes of disk space, or about 20 bytes if it is part of a bulk submit.",
            title="duration",
        ),
        v.make_duration_parser(60.0),
    ] = 30 * DAY
    region_takeover: Annotated[
        float,
        about(
            'How long a whole region must be dead before other regions continue its unpinned tasks, at least "1s". '
            "A region that is only cut off continues its tasks too, so a shorter time means more duplicate work.",
            title="duration",
        ),
        v.make_duration_parser(1.0),
    ] = 60.0
    audit_retention: Annotated[
        float,
        about('How long the audit log of this node is kept, at least "1m".', title="duration"),
        v.make_duration_parser(60.0),
    ] = 90 * DAY


class EncryptionConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Encryption of the data directory. Without a key, secrets are encrypted with a key in the directory itself."""

    key: Annotated[
        str,
        about(
            'Where the key comes from: "file:PATH", "credential:NAME" of systemd, or "command:LINE". '
            "It needs at least 32 random characters."
        ),
        v.parse_key_source,
    ] = ""
    old_key: Annotated[
        str, about("To change the key, name the previous one here for one start."), v.parse_key_source
    ] = ""
    state: Annotated[
        bool,
        about("Also encrypt the log and the archive, which hold specs, cursors and dead letters."),
        v.parse_flag,
    ] = False

    @property
    def files(self) -> list[Path]:
        return [Path(key.removeprefix("file:")) for key in (self.key, self.old_key) if key.startswith("file:")]


class BackupConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The backup. Use the same on all nodes."""

    url: Annotated[
        str,
        about(
            'A folder that exists, or a bucket such as "s3://backups/collect". Empty: no backup. '
            "A bucket takes AWS_ENDPOINT_URL, AWS_REGION and its keys from the environment."
        ),
        v.parse_folder_or_bucket,
    ] = ""
    recipients: Annotated[
        tuple[str, ...], about("Public keys to encrypt to. `collect backup key` makes one."), v.parse_recipients
    ] = ()
    keep: Annotated[
        float,
        about(
            'How long a folder keeps backups, at least "1d". A bucket keeps all, so give it a lifecycle rule.',
            title="duration",
        ),
        v.make_duration_parser(DAY),
    ] = 30 * DAY


class ResourcesConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How much of this host the node uses."""

    workers: Annotated[
        int,
        about(
            "Busy worker processes; 0 for one per core that the node may use. Each serves one tenant; more tenants "
            "take turns."
        ),
        v.make_int_parser(0, 256),
    ] = 0
    worker_memory: Annotated[
        int,
        about(
            'The most memory that one worker may use, such as "2GiB"; 0 for half of the memory of this host or '
            "container. A worker that uses more is killed. Its shards continue from the last commit."
        ),
        v.parse_memory,
    ] = 0
    concurrency: Annotated[
        int,
        about(
            "Shards that run at once on this node, up to 10000; 0 for 32 per worker, from 64 to 1024. More shards need "
            "more memory and open files."
        ),
        v.make_int_parser(0, 10_000),
    ] = 0


class RootConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Sources and sinks can use only files below a root, [roots.NAME]. A path in a task is "NAME:relative/path". A path
    without a name is below the root `default`. Unless you declare it, that is the folder in which the node was started,
    but never a home folder or /, because tasks could read the keys there.
    """

    path: Annotated[Path, about("The folder.", "/srv/collect"), v.parse_folder]
    shared: Annotated[
        bool,
        about("All nodes that declare this root see the same folder (NFS), so its tasks can move between them."),
        v.parse_flag,
    ] = False


class NetworkConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How sources and sinks reach other hosts. `allow` and `deny` add to the built-in rules."""

    allow: Annotated[tuple[str, ...], about("Networks (CIDR) that they may connect to."), v.parse_networks] = ()
    deny: Annotated[tuple[str, ...], about("Networks (CIDR) that they must not connect to."), v.parse_networks] = ()
    proxy: Annotated[
        str,
        about(
            'A proxy for HTTP requests, such as "http://proxy.example.com:3128". The proxy decides which addresses its '
            "requests reach. If its own address is private, add it to `allow`."
        ),
        v.make_text_parser(r"(https?://[^\s/]+/?)?", "the URL of a proxy, such as http://proxy.example.com:3128"),
    ] = ""
    no_proxy: Annotated[tuple[str, ...], about("Domains that are reached without the proxy."), v.parse_texts] = ()
    ca_file: Annotated[
        Path | None,
        about("More certificate authorities (PEM) that HTTP sources and sinks trust."),
        v.parse_ca_file,
    ] = None
    max_download: Annotated[
        int,
        about(
            "The largest file that a task may copy from a URL into the temporary folder. It also caps the option "
            "`max_bytes`. The quotas `storage` and `bytes_per_day` of a tenant lower it for that tenant.",
            title="size",
        ),
        v.parse_positive_size,
    ] = MAX_DOWNLOAD
    connection_grants: Annotated[
        bool,
        about(
            "A connection that an admin of the whole mesh has added may reach its own host and port, even if `allow` "
            "does not name them. `deny` still applies."
        ),
        v.parse_flag,
    ] = True


class ExecConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The programs and functions that tasks may run. Each has all rights of the node's user."""

    packages: Annotated[
        tuple[str, ...],
        about(
            "The Python packages that an admin of the mesh may install here with `collect connectors install`, such "
            'as ["tap-github", "airbyte-cdk"]. A pattern such as "tap-*" trusts everyone who publishes such a name.'
        ),
        v.parse_package_patterns,
    ] = ()
    allow_components: Annotated[
        bool,
        about("Run the Python code (components.py) of Airbyte manifests. Every operator can then run any code here."),
        v.parse_flag,
    ] = False
    accept_code: Annotated[
        bool,
        about("Run the Python code that is sent with tasks. Every admin of the mesh can then run any code here."),
        v.parse_flag,
        Flag("--accept-code"),
    ] = False
    functions: Annotated[
        dict[str, str],
        about(
            "The Python functions that the transform `python` may run, spelled as in the tasks. A path begins in the "
            "folder of this file.",
            ["transforms.py:clean", "acme.orders:add_tax"],
        ),
        v.parse_functions,
    ] = {}
    programs: Annotated[
        dict[str, tuple[str, ...]],
        about(
            "Other programs, each with its command. Installed connectors need no line here.",
            {"tap-mysql": ["tap-mysql"], "orders": ["python3", "./orders.py"]},
        ),
        v.parse_programs,
    ] = {}


class UpstreamConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Makes this node a site of a main mesh. The tasks of that mesh may use only what is listed here."""

    token: Annotated[
        str,
        about(
            "Join a main mesh as a site, with the token that `collect sites add` prints there. Later starts need no "
            "token, and a used one does no harm. Unless it has other members or `mesh.bind` is set, a site listens "
            "only on loopback, and does not search the local network."
        ),
        v.make_text_parser(r"[\s\S]*", "a token"),
        Flag("--upstream", "TOKEN"),
    ] = ""
    connections: Annotated[
        tuple[str, ...],
        about(
            "A connection of this site that the tasks of the main mesh may read. Add it with `collect connections "
            "add`. A task can read all that the connection's user can, so give that user only the rights to do so."
        ),
        v.parse_texts,
        Flag("--allow-connection", "NAME", repeatable=True),
    ] = ()
    roots: Annotated[
        tuple[str, ...], about('Roots whose files they may read, such as ["default"].'), v.parse_texts
    ] = ()
    secrets: Annotated[
        tuple[str, ...], about("Secrets that they may use, for example as the key of a mask."), v.parse_texts
    ] = ()
    programs: Annotated[
        tuple[str, ...],
        about("Programs, connectors and Python functions that they may run. The main mesh chooses the configuration."),
        v.parse_texts,
    ] = ()
    networks: Annotated[
        tuple[str, ...],
        about(
            'Networks (CIDR) that they may reach by a URL, without a connection. "0.0.0.0/0" allows all that '
            "[network] allows."
        ),
        v.parse_networks,
    ] = ()
    buffer_size: Annotated[
        int,
        about(
            "The most disk space for rows that wait for delivery. When it is used up, collection waits.",
            title="size",
        ),
        v.parse_positive_size,
    ] = 10 << 30
    max_gap: Annotated[
        float,
        about(
            "If a history, or a mirror that keeps deleted rows, cannot store a table, the site gives up the buffered "
            "changes of that table, so that the others continue. If its backlog is older than this, all tables wait "
            "for your decision instead. With 0 they always do.",
            title="duration",
        ),
        v.make_duration_parser(0.0),
    ] = 600.0
    urls: Annotated[
        tuple[str, ...],
        about("The https:// addresses of the main mesh, if this site cannot use those that the mesh names."),
        v.parse_https_urls,
    ] = ()
    proxy: Annotated[
        str,
        about(
            'A proxy for the link, such as "http://user:password@proxy.example.com:3128". By default HTTPS_PROXY and '
            "NO_PROXY decide."
        ),
        v.make_text_parser(r"(https?://[^\s/]+/?)?", "the URL of a proxy, such as http://proxy.example.com:3128"),
    ] = ""
    ca_file: Annotated[
        Path | None,
        about("More certificate authorities (PEM) to trust on the link. By default `network.ca_file`."),
        v.parse_ca_file,
    ] = None


class LogConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The log, which goes to standard error."""

    level: Annotated[
        str, about('"debug", "info", "warning" or "error".'), v.make_choice_parser("debug", "info", "warning", "error")
    ] = "info"
    format: Annotated[str, about('"text" for people, "json" for programs.'), v.make_choice_parser("text", "json")] = (
        "text"
    )


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """All of node.toml, with durations in seconds and sizes in bytes. `source` is the file that was read, if any."""

    source: Path | None
    node: NodeConfig
    http: HttpConfig
    mesh: MeshConfig
    sites: SitesConfig
    gossip: GossipConfig
    state: StateConfig
    encryption: EncryptionConfig
    backup: BackupConfig
    resources: ResourcesConfig
    roots: dict[str, RootConfig]
    network: NetworkConfig
    stores: dict[str, StoreConfig] = {}
    credentials: dict[str, CredentialsConfig] = {}
    exec: ExecConfig
    upstream: UpstreamConfig
    log: LogConfig


PLAIN_SECTIONS: dict[str, type[msgspec.Struct]] = {
    field.name: field.type for field in msgspec.structs.fields(Config) if isinstance(field.type, type)
}
SECTIONS: dict[str, type[msgspec.Struct]] = {
    **PLAIN_SECTIONS,
    "roots.*": RootConfig,
    "credentials.*": CredentialsConfig,
    **{f"stores.{name}": kind for name, kind in STORES.items()},
}
KEYS = {f"{section}.{name}": key for section, kind in SECTIONS.items() for name, key in list_keys(kind).items()}


def load_config(
    path: Path | None, environ: Mapping[str, str], flags: Mapping[str, Any], *, cwd: Path | None = None
) -> Config:
    """Return the configuration of this node. Raises ConfigError with every error.

    `flags`: "section.key" -> text or list of texts. `path` None: read `node.toml` in the current folder (`cwd`) if
    it exists. Relative paths in the file start at the file's folder, all others at `cwd`.
    """
    cwd = cwd or get_current_folder()
    if path is None and is_path_present(cwd / "node.toml"):
        path = cwd / "node.toml"
    entries, items = gather_settings(path, environ, flags, known=KEYS, cwd=cwd)
    values = _parse_raw_settings(entries, items)
    for key, message in _find_setting_conflicts(values, entries):
        value = str(values[key]) if isinstance(values.get(key), Address) else values.get(key)
        where = entries[key].where if key in entries else "default"
        items.append(ConfigItem(where=where, key=key, value=value, message=message))
    if items:
        raise ConfigError(items)
    return _build_config(path, values, cwd)


def read_example_config() -> str:
    """Return a commented node.toml with every key. Used unchanged, it keeps all defaults."""
    paragraphs = [text for name, section in SECTIONS.items() for text in format_section(name, section)]
    return "\n\n".join([EXAMPLE_HEADER, *paragraphs]) + "\n"


def _parse_raw_settings(entries: Mapping[str, RawSetting], errors: list[ConfigItem]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for key, entry in entries.items():
        section, *_, name = key.split(".")
        parser = KEYS[key if key in KEYS else f"{section}.*.{name}"].parse
        try:
            values[key] = parser(entry.raw, entry.base)
        except ValueError as error:
            errors.append(ConfigItem(where=entry.where, key=key, value=entry.raw, message=f"must be {error}"))
    return values


def _find_setting_conflicts(values: Mapping[str, Any], entries: Mapping[str, RawSetting]) -> Iterator[tuple[str, str]]:
    """Yield a key and a message for each invalid combination of values that are valid on their own."""
    effective = {name: key.default for name, key in KEYS.items()} | dict(values)
    replicas = effective["state.replicas"]
    durability = effective["state.durability"]
    if replicas < durability:
        yield "state.replicas", f"must be at least state.durability, which is {durability}"
    yield from _find_missing_companions(values, entries)
    yield from _find_address_conflicts(values, entries, http=effective["http.bind"], mesh=effective["mesh.bind"])
    yield from _find_incomplete_sections(values, entries)
    yield from find_credential_conflicts(values, entries)


def _find_missing_companions(values: Mapping[str, Any], entries: Mapping[str, RawSetting]) -> Iterator[tuple[str, str]]:
    """Yield the keys that are set without another key that they need."""
    for section in ("http", "sites"):
        cert, key = f"{section}.tls_cert", f"{section}.tls_key"
        for first, other in ((cert, key), (key, cert)):
            if values.get(first) and not _is_key_set(entries, other):
                yield first, f"needs {other} as well"

    if values.get("encryption.state") and not _is_key_set(entries, "encryption.key"):
        yield "encryption.state", "needs encryption.key as well"
    has_recipients = "backup.recipients" in entries and entries["backup.recipients"].raw
    if values.get("backup.url") and not has_recipients:
        yield "backup.url", "needs backup.recipients as well; `collect backup key` makes one"


def _find_address_conflicts(
    values: Mapping[str, Any], entries: Mapping[str, RawSetting], *, http: Address, mesh: Address
) -> Iterator[tuple[str, str]]:
    """Yield an error if the API would be open without encryption, or would use a port of the mesh."""
    if not (is_loopback(http.host) or _is_key_set(entries, "http.tls_cert") or values.get("http.insecure")):
        remedy = "set http.tls_cert and http.tls_key, or http.insecure = true if something else encrypts"
        yield "http.bind", f"is not a loopback address: {remedy}"

    is_mesh_port = mesh.port != 0 and mesh.port <= http.port < mesh.port + v.MESH_PORTS  # port 0 picks free ones
    if is_mesh_port and _is_same_host(http, mesh):
        ports = f"mesh.bind uses ports {mesh.port} to {mesh.port + v.MESH_PORTS - 1}"
        if "mesh.bind" in values and "http.bind" not in values:  # name the key that the user has set
            yield "mesh.bind", f"overlaps with http.bind {http}: {ports}; choose other ports"
        else:
            yield "http.bind", f"is in the way: {ports}; choose a port outside this range"


def _find_incomplete_sections(
    values: Mapping[str, Any], entries: Mapping[str, RawSetting]
) -> Iterator[tuple[str, str]]:
    """Yield the keys of a root without its `path`, and of a store without its `url`."""
    for key in values:
        path = key.removesuffix("shared") + "path"
        if key.endswith(".shared") and path not in entries:
            yield key, f"needs {path} as well"
    for key in values:
        url = key.rpartition(".")[0] + ".url"
        if key.startswith("stores.") and url not in entries:
            yield key, f"needs {url} as well"


def _is_same_host(first: Address, second: Address) -> bool:
    """Check whether one port would collide on both addresses. Two names for one host are not recognised."""
    hosts = {"127.0.0.1" if address.host == "localhost" else address.host for address in (first, second)}
    return len(hosts) == 1 or any(address.is_wildcard for address in (first, second))


def _is_key_set(entries: Mapping[str, RawSetting], key: str) -> bool:
    """Check whether the user set `key`. An invalid value counts; it is reported separately."""
    return key in entries and entries[key].raw != ""


def _build_config(source: Path | None, values: Mapping[str, Any], cwd: Path) -> Config:
    """Group the parsed values into their sections, and fill in the defaults that depend on this host."""
    workers = values.get("resources.workers") or count_cores()
    host_defaults = {
        "node.name": _get_host_name(),
        "node.data_dir": KEYS["node.data_dir"].default.expanduser(),
        "resources.workers": workers,
        "resources.worker_memory": limit_memory(psutil.virtual_memory().total) // 2,
        "resources.concurrency": min(max(64, 32 * workers), 1024),
    }
    values = {**values, **{key: values.get(key) or default for key, default in host_defaults.items()}}  # also for 0

    tables: dict[str, dict[str, Any]] = {name: {} for name in PLAIN_SECTIONS}
    for key, value in values.items():
        section, _, name = key.rpartition(".")
        tables.setdefault(section, {})[name] = value

    sections: dict[str, Any] = {"roots": {}, "stores": {}, "credentials": {}}
    for section, table in tables.items():
        group, _, name = section.partition(".")
        if name:  # such as [roots.NAME]
            sections[group][name] = SECTIONS[section if section in SECTIONS else f"{group}.*"](**table)
        else:
            sections[group] = SECTIONS[section](**table)

    # The current folder is the default root, unless tasks could read the keys of a user there.
    if "default" not in sections["roots"] and cwd != Path("/") and not is_home_folder(cwd):
        sections["roots"]["default"] = RootConfig(path=cwd)
    sections["roots"] = dict(sorted(sections["roots"].items()))
    return Config(source=source, **sections)


def is_home_folder(folder: Path) -> bool:
    """Check whether the folder is this user's home, or holds any user's SSH keys. Tasks must not read it then."""
    return (folder / ".ssh").exists() or folder == find_home_folder()


def _get_host_name() -> str:
    name = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())
    return name[:63] or "node"
