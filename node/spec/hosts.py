"""Finds the server that a source or sink names, and which of its addresses a node refuses by default."""

import contextlib
import socket
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from plugins.files.stores.address import locate_server
from plugins.files.stores.schemes import get_store_option
from plugins.shared.network.net import NetworkRules


def find_host(table: Mapping[str, Any]) -> str | None:
    """Return the host in the options of a plugin, or "*.amazonaws.com" for Amazon S3.

    Returns None for a local file, and if the host is not known yet, because it is in a secret or has a placeholder.
    """
    url = table.get("url") or table.get("path") or ""
    if not isinstance(url, str):  # a secret, or a list
        return None
    if url.startswith("s3:") and not table.get("s3", {}).get("endpoint"):
        return "*.amazonaws.com"
    with contextlib.suppress(ValueError):  # a template, or several hosts
        host = urlsplit(locate_server(url, table) if get_store_option(url) else url).hostname
        return None if "{" in str(host) else host
    return None


def list_private_addresses(host: str | None) -> list[str]:
    """Return the addresses of the host that need `[network] allow`. Empty if it has no address."""
    with contextlib.suppress(OSError, UnicodeError):
        resolved = {str(info[4][0]) for info in socket.getaddrinfo(host, None)} if host else set()
        return sorted(filter(NetworkRules().find_block_reason, resolved))
    return []
