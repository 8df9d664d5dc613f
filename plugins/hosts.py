"""Finds the hosts that a plugin connects to, and checks whether a secret may go there."""

import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

_NAMED = re.compile(r"(.+_)?(url|host|endpoint)s?")
_AUTHORITY = re.compile(r"(?:[A-Za-z][\w+.-]*://)?(?:[^/?#]*@)?([^/?#]*)")

REMEDY = (
    "correct the task, or store the secret again with `collect secrets set` and name this host with --host"
)


def addresses(options: msgspec.Struct) -> Iterator[str]:
    """The values of all options named url, host or endpoint, including names like token_url and nested tables."""
    for field in msgspec.structs.fields(options):
        value = getattr(options, field.name)
        for item in value if isinstance(value, list | tuple) else [value]:
            if isinstance(item, msgspec.Struct):
                yield from addresses(item)
            elif isinstance(item, str) and item and _NAMED.fullmatch(field.name):
                yield item


def hosts_of(plugin: type[Any], options: Any) -> list[str]:
    """The hosts that the plugin connects to with these options."""
    found = getattr(plugin, "hosts", addresses)(options)
    return [host for address in found for host in hosts_in(address)]


def hosts_in(address: str) -> list[str]:
    """The hosts of a URL, in the form in which they are looked up. Some URLs name several: `mongodb://a,b/shop`."""
    match = _AUTHORITY.match(address)
    return [_plain(host) for host in (match[1] if match else "").split(",")]


def _plain(host: str) -> str:
    """The host without its port. Invalid text is returned unchanged, so that it matches no host."""
    from yarl import URL

    try:
        return (URL(f"http://{host}").raw_host or host).rstrip(".")
    except ValueError:
        return host


def refusal(secret: str, allowed: Iterable[str], reached: Iterable[str]) -> str | None:
    """Why a plugin that connects to the hosts `reached` may not have this secret; None: it may.

    `allowed`: the hosts that the secret may go to. `*.example.org` means all names below example.org.
    """
    may_go = f"the secret {secret!r} may go only to {', '.join(allowed) or 'no host'}"
    patterns = [host for text in allowed for host in hosts_in(text)]
    hosts = list(reached)
    if not hosts:
        return f"{may_go}, and this plugin names no host that it connects to"
    strange = next((host for host in hosts if not any(_matches(host, each) for each in patterns)), None)
    return None if strange is None else f"{may_go}, not to {strange}"


def _matches(host: str, pattern: str) -> bool:
    return host == pattern or (pattern.startswith("*.") and host.endswith(pattern[1:]))
