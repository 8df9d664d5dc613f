"""What the path of a file plugin names: files below a root, in a bucket, or at a URL."""

import re
from collections.abc import Sequence
from typing import Protocol

from collect_node.plugin import PluginContext
from collect_node.plugin.options import InvalidOption, check_url, require_package
from plugins.files.stores.bucket import S3, Bucket, BucketFiles, check_network
from plugins.files.stores.bucket_store import BucketStore
from plugins.files.stores.inputs import FileLocation, LocalFiles
from plugins.files.stores.store import FileStore, FolderStore

_BUCKET = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,254}")
"""The name becomes a part of each request's URL. Ceph writes `tenant:bucket`."""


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
            allowed=["a path below a root", *(f"{name}://" for name in schemes)],
        )
    if scheme != "s3":
        check_url("path", path, schemes, "https://example.org/data.csv")
        return
    if not _BUCKET.fullmatch(rest.partition("/")[0]):
        raise InvalidOption(
            "path", "names no bucket of letters, digits, . _ and -", remedy="write it as s3://bucket/folder"
        )
    require_package("path", "obstore", "s3")


def list_paths(options: PathOptions) -> tuple[str, ...]:
    return () if is_url(options.path) else (options.path,)


def list_hosts(options: PathOptions) -> list[str]:
    """Return the host that secrets go to."""
    if options.path.startswith("s3://"):
        return [(options.s3 or S3()).url]
    return [options.path] if is_url(options.path) else []


async def open_store(context: PluginContext, path: str) -> FileStore:
    """Open the store of a sink; see `BucketStore`. Raises CollectError if the node may not connect to it."""
    if not is_url(path):
        return FolderStore(context.roots, path)
    s3 = context.options.s3 or S3()
    return BucketStore(Bucket(path, s3, await check_network(context, s3)))


async def open_location(context: PluginContext) -> FileLocation:
    """Open the place where a source has its files. Raises CollectError if the node may not connect to it."""
    options = context.options
    if options.path.startswith("s3://"):
        s3 = options.s3 or S3()
        return BucketFiles(options.path, s3, await check_network(context, s3))
    if is_url(options.path):
        from plugins.files.stores.web import WebFile  # few workers need it, and it takes long to load

        return WebFile(options.path, options.headers, context)
    return LocalFiles(context.roots, options.path)
