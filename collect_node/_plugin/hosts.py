"""Parses and normalizes the hosts that a plugin connects to, so that they can be compared with a list of allowed ones.

URL parsers disagree about unusual text: one drops a tab, another reads a backslash as a slash, a third decodes `%2e`,
and the system's resolver stops at a NUL byte. A check of such text may see another host than the driver does. So only
the forms that all of them read alike are valid: a DNS name of letters, digits, `-` and `_`, an international name that
has one ASCII form, an IPv4 address as four decimal numbers, and an IPv6 address without a zone.
"""

import contextlib
import functools
import ipaddress
import re
import unicodedata
from collections.abc import Iterable, Iterator
from typing import Any
from urllib.parse import unquote

import msgspec

_ADDRESS_OPTION = re.compile(r"(.+_)?(url|host|endpoint)s?")
_AUTHORITY = re.compile(r"(?:([A-Za-z][\w+.-]*)://)?([^/?#]*)")
_USER = re.compile(r"[^\x00-\x20\x7f\\\[\]]*")
_SERVER = re.compile(r"(?:\[(?P<ipv6>[^]]*:[^]]*)\]|(?P<name>[^:]*))(?::(?P<port>[0-9]{1,5}))?")
_NAME = re.compile(r"(?:[a-z0-9_-]{1,63}\.)*(?![0-9]+$|0x[0-9a-f]*$)[a-z0-9_-]{1,63}")
"""The last label is not a number, because resolvers read `0x7f.1` and `2130706433` as IPv4 addresses."""
_PARENT_SEGMENT = re.compile(r"(^|[/\\])\.\.\s*([/\\;\0]|$)")
MAX_DECODINGS = 4
MAX_NAME_LENGTH = 253
"""Characters of a DNS name (RFC 1035)."""

VALID_FORMS = ("a name such as db.example.org", "an address such as 192.0.2.7 or [2001:db8::7]")


class InvalidHost(ValueError):
    """The text is not one of the valid forms of a host."""

    def __init__(self, text: str) -> None:
        super().__init__(f"{text[:MAX_NAME_LENGTH]!r} is not a valid host")


def normalize_host(host: str, *, http: bool = False) -> str:
    """Return a name or an address in the form in which it is looked up. Raises InvalidHost.

    `http`: an HTTP client connects to it. These use IDNA 2008, and other drivers use IDNA 2003. The two encode a few
    names differently, such as `straße.example`. For other drivers, such a name must be written in its ASCII form.
    """
    if len(host.removesuffix(".")) > MAX_NAME_LENGTH:  # encoding an international name takes quadratic time
        raise InvalidHost(host)
    return _normalize_short_host(host, http=http)


@functools.lru_cache(maxsize=1024)  # each request checks its host several times
def _normalize_short_host(host: str, *, http: bool) -> str:
    with contextlib.suppress(ValueError):
        if "%" not in host:
            return str(ipaddress.ip_address(host))

    name = host.lower()
    if not host.isascii():
        from yarl import URL

        try:
            name = URL.build(host=host).raw_host or ""
            if not http and name != host.encode("idna").decode().lower():
                name = ""
        except ValueError:
            name = ""

    name = name.removesuffix(".")
    if len(name) > MAX_NAME_LENGTH or not _NAME.fullmatch(name):
        raise InvalidHost(host)
    return name


def parse_hosts(address: str) -> list[str]:
    """Return the normalized hosts of a URL or of `host:port`. Raises InvalidHost.

    Some URLs name several hosts: `mongodb://a,b/shop`.
    """
    authority = _AUTHORITY.match(address)
    assert authority is not None
    http = (authority[1] or "").lower() in ("http", "https")
    user, _, servers = authority[2].rpartition("@")
    if user and (not _USER.fullmatch(user) or _hides_delimiter(user)):
        raise InvalidHost(f"…@{servers}")  # the user may come with a password

    hosts = []
    for text in [servers] if http else servers.split(","):
        server = _SERVER.fullmatch(text)
        if server is None or int(server["port"] or 0) > 65_535:
            raise InvalidHost(text)
        hosts.append(normalize_host(server["ipv6"] or server["name"], http=http))
    return hosts


def _hides_delimiter(text: str) -> bool:
    """Check for a character that Unicode normalization turns into a delimiter of URLs, such as a fullwidth slash."""
    others = "".join(character for character in text if not character.isascii())
    return not set("/?#@:").isdisjoint(unicodedata.normalize("NFKC", others))


def has_parent_segment(path: str) -> bool:
    """Check whether any client or server may read a part of the path as `..`.

    They decode `%2e` once or several times, drop tabs and line breaks, take a backslash for a slash, or ignore `;x`.
    """
    if "%" not in path and "." not in path:
        return False
    for _ in range(MAX_DECODINGS):
        path = unquote(path)
    return _PARENT_SEGMENT.search(re.sub(r"[\t\r\n]", "", path)) is not None or unquote(path) != path


def find_addresses(options: msgspec.Struct) -> Iterator[str]:
    """Yield the values of the options named url, host or endpoint, also with a prefix or in a nested table."""
    for name, value in walk_options(options):
        if isinstance(value, str) and value and _ADDRESS_OPTION.fullmatch(name):
            yield value


def walk_options(options: msgspec.Struct) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each option, including those in nested tables and each item of a list."""
    for name in options.__struct_fields__:
        value = getattr(options, name)
        for item in value if isinstance(value, list | tuple) else [value]:
            if isinstance(item, msgspec.Struct):
                yield from walk_options(item)
            else:
                yield name, item


def is_allowed_host(host: str, patterns: Iterable[str]) -> bool:
    """Check whether a normalized host matches a pattern, such as `*.example.org`. An invalid one matches nothing."""
    for pattern in patterns:
        with contextlib.suppress(InvalidHost):
            name = normalize_pattern(pattern)
            if host == name or (name.startswith("*.") and host.endswith(name[1:])):
                return True
    return False


def normalize_pattern(pattern: str) -> str:
    """Return `*.` and a normalized name, or a normalized host. A scheme and a port are ignored. Raises InvalidHost."""
    if pattern.startswith("*."):
        return "*" + normalize_pattern(f"x{pattern[1:]}")[1:]
    try:
        return normalize_host(pattern, http=True)
    except InvalidHost:
        return parse_hosts(pattern)[0]


def is_loopback(host: str) -> bool:
    """Check whether a host name or IP address refers to this machine, such as `localhost` or `127.0.0.1`."""
    host = host.strip("[]").lower().rstrip(".")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
