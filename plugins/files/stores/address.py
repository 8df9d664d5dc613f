"""What the path of a file plugin names: files below a root, in a remote store, or at a URL."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

from collect_node._plugin.options import InvalidOption, OptionProblem, check_url, report_ignored, require_package
from collect_node._plugin.remedies import Phrase
from collect_node.plugin import PluginContext
from plugins.files.stores.bucket import S3, Bucket, BucketFiles, check_network, find_role
from plugins.files.stores.clouds import Azure, Gcs
from plugins.files.stores.inputs import FileLocation, LocalFiles
from plugins.files.stores.schemes import STORE_OPTIONS, get_store_option
from plugins.files.stores.sftp import Sftp, SftpFiles, open_server, parse_sftp_url
from plugins.files.stores.store import FileStore, FolderStore

_BUCKET = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,254}")
"""The name becomes a part of each request's URL. Ceph writes `tenant:bucket`."""
_CONTAINER = re.compile(r"[a-z0-9$][a-z0-9-]{0,62}(@[a-z0-9]+(\.[a-z0-9-]+)*)?")
ACCESS_TYPES: dict[str, Any] = {"s3": S3, "azure": Azure, "gcs": Gcs, "sftp": Sftp}
"""The name of a table of options -> its type."""


class PathOptions(Protocol):
    """The options that file sources and file sinks have in common."""

    path: str
    s3: S3 | None


def is_url(path: str) -> bool:
    return "://" in path


def check_address(path: str, schemes: Sequence[str]) -> None:
    """Raise InvalidOption if the plugin cannot reach what the path names."""
    scheme, separator, rest = path.partition("://")
    if not separator:
        return
    if scheme not in schemes:
        raise InvalidOption(
            "path",
            f"begins with {scheme}://, which this plugin does not support",
            allowed=[f"a path{Phrase('node-only', ' below a root')}", *(f"{name}://" for name in schemes)],
        )

    option = get_store_option(path)
    authority = rest.partition("/")[0]
    if not option:
        check_url("path", path, schemes, "https://example.org/data.csv")
        return
    if option == "sftp":
        parse_sftp_url(path)
        return

    if option == "azure" and not _CONTAINER.fullmatch(authority):
        raise InvalidOption(
            "path",
            "names no container of lower-case letters, digits and -",
            remedy="write it as az://container/folder or abfss://container@account.dfs.core.windows.net/folder",
        )
    if option != "azure" and not _BUCKET.fullmatch(authority):
        raise InvalidOption(
            "path", "names no bucket of letters, digits, . _ and -", remedy=f"write it as {scheme}://bucket/folder"
        )
    require_package("path", "obstore", option)


def check_store(options: PathOptions, *other_schemes: str) -> None:
    """Raise InvalidOption unless the path is below a root, in any remote store, or has one of the other schemes."""
    check_address(options.path, (*STORE_OPTIONS, *other_schemes))
    resolve_access(options)  # the credentials are checked later, because a connection may add them


def resolve_access(options: PathOptions) -> Any:
    """Return the table of options for the store that the path names, with its defaults; None for other paths."""
    if not (option := get_store_option(options.path)):
        return None
    access = getattr(options, option, None) or ACCESS_TYPES[option]()
    if isinstance(access, S3):
        return access.resolve_bucket(options.path)
    return access.resolve_account(options.path) if isinstance(access, Azure) else access


def locate_server(path: str, tables: Mapping[str, Any]) -> str:
    """Return the URL of the server of a remote store. `tables`: the options of a plugin, as a task has them."""
    if (option := get_store_option(path)) == "sftp":
        return parse_sftp_url(path)[1]
    public = {
        name: value for name, value in tables.get(option, {}).items() if name in ("endpoint", "region", "account")
    }
    access = ACCESS_TYPES[option](**public)
    return str((access.resolve_account(path) if isinstance(access, Azure) else access).url)


def find_ignored_access(options: PathOptions) -> Iterator[OptionProblem]:
    for option in ACCESS_TYPES:
        if getattr(options, option, None) is not None and option != get_store_option(options.path):
            schemes = " or ".join(f"{scheme}://" for scheme, name in STORE_OPTIONS.items() if name == option)
            yield report_ignored(option, f"unless path begins with {schemes}")


def list_paths(options: PathOptions) -> tuple[str, ...]:
    return () if is_url(options.path) else (options.path,)


def list_hosts(options: PathOptions) -> list[str]:
    """Return the host that secrets go to."""
    if isinstance(access := resolve_access(options), Sftp):
        return [parse_sftp_url(options.path)[1]]
    if access is not None:
        return [access.url] if access.url else []
    return [options.path] if is_url(options.path) else []


async def open_store(context: PluginContext, path: str) -> FileStore:
    """Open the store of a sink; see `BucketStore`. Raises CollectError if the node may not connect to it."""
    if not is_url(path):
        return FolderStore(context.roots, path)
    if isinstance(access := resolve_access(context.options), Sftp):
        from plugins.files.stores.sftp_store import SftpStore  # other copies start faster without it

        return SftpStore(await open_server(context, path, access))

    from plugins.files.stores.bucket_store import BucketStore

    return BucketStore(Bucket(path, access, await check_network(context, access), await find_role(context, access)))


async def open_location(context: PluginContext, *, may_be_log: bool = False) -> FileLocation:
    """Open the place where a source has its files. Raises CollectError if the node may not connect to it.

    `may_be_log`: see `WebFile`.
    """
    options = context.options
    if isinstance(access := resolve_access(options), Sftp):
        return SftpFiles(await open_server(context, options.path, access), may_grow=options.min_age == 0)
    if access is not None:
        return BucketFiles(options.path, access, await check_network(context, access), await find_role(context, access))
    if is_url(options.path):
        from plugins.files.stores.web import WebFile  # few workers need it, and it takes long to load

        return WebFile(context, may_be_log=may_be_log)
    return LocalFiles(context.roots, options.path)
