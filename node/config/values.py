"""Parses single values of node.toml.

A parser takes a TOML value or a text and returns the typed value. It raises ValueError with a text that says what
is allowed. In the environment and in flags every value is a text: lists are comma-separated, tables are `key=value`
pairs separated by commas, booleans are `true` or `false`.
"""

import contextlib
import ipaddress
import os
import re
import ssl
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from node.spec.units import DURATION_FORM, parse_duration, parse_size
from plugins.transforms.function_code import REFERENCE, REFERENCE_FORMS

MESH_PORT = 8701
MESH_PORTS = 3
"""A node uses this many ports, starting with the port in `mesh.bind`."""
SITES_PORT = 8743

MIN_WORKER_MEMORY = 256 << 20
"""Bytes. With less, a worker could not run a small task."""

MAX_QUOTED_LENGTH = 200
"""Characters of a value that a message quotes."""

PROGRAM = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
"""The name of a program in `[exec]`."""

Parser = Callable[[Any, Path], Any]
"""`(raw, base) -> value`. `base`: the folder that relative paths start from."""


class Address(NamedTuple):
    """A host and a port to bind or to dial. Port 0 picks a free port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether this means every address of the host."""
        try:
            return self.host == "*" or ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False


def make_address_parser(default_host: str, last_port: int = 65535) -> Parser:
    """Parse `host:port`, `[v6]:port`, or `:port` for the default host."""

    def parse_value(raw: Any, _base: Path) -> Address:
        value = _parse_address(raw, last_port, default_host)
        if value is None:
            raise ValueError(f'"host:port" with a port from 0 to {last_port}, such as "{default_host}:0"')
        return value

    return parse_value


def make_optional_parser(parse: Parser) -> Parser:
    """Parse as `parse` does. Empty: None."""
    return lambda raw, base: None if raw == "" else parse(raw, base)


def make_advertise_parser(last_port: int) -> Parser:
    """Parse an address that others dial. It needs a port and one specific host. Empty: None."""

    def parse_value(raw: Any, _base: Path) -> Address | None:
        if raw == "":
            return None
        value = _parse_address(raw, last_port)
        if value is None or not value.host or not value.port or value.is_wildcard:
            raise ValueError(
                f'"host:port" that others can reach, with a port from 1 to {last_port}, such as "10.0.0.5:8700"'
            )
        return value

    return parse_value


def _parse_address(raw: Any, last_port: int, default_host: str = "") -> Address | None:
    """Return None if `raw` is not an address."""
    form = r"(\[[0-9a-fA-F:.]+\]|[^:\[\]\s]*):([0-9]{1,5})"
    match = re.fullmatch(form, raw) if isinstance(raw, str) else None
    if match is None or int(match[2]) > last_port or (match[1] and not _is_valid_host(match[1])):
        return None
    return Address(match[1].strip("[]") or default_host, int(match[2]))


def _is_valid_host(text: str) -> bool:
    """Check whether `text` is a valid host: an IPv4 address, an IPv6 address in brackets, or a DNS name (RFC 1035)."""
    if text[0] == "[" or re.fullmatch(r"[0-9.]+", text):
        try:
            return ipaddress.ip_address(text.strip("[]")).version == (6 if text[0] == "[" else 4)
        except ValueError:
            return False
    labels = text.removesuffix(".").split(".")
    return len(text) <= 253 and all(0 < len(label) <= 63 for label in labels)


def parse_seeds(raw: Any, base: Path) -> tuple[str, ...]:
    """Parse a list of `host:port`, `host` (with port 8701), or service names `_service._proto.domain`."""
    return tuple(map(_parse_seed, parse_texts(raw, base)))


def _parse_seed(value: str) -> str:
    if re.fullmatch(r"_[A-Za-z0-9-]+(\.[A-Za-z0-9_-]+){2,}\.?", value) and _is_valid_host(value):
        return value

    match = re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+)(?::([1-9][0-9]{0,4}))?", value)
    if match and not value.startswith("_"):  # otherwise it is a malformed service name
        host, port = match.groups()
        if _is_valid_host(host) and int(port or 0) <= 65535:
            return value if port else f"{value}:{MESH_PORT}"
    raise ValueError(f'a list of "host" or "host:port", not {quote_value(value)}')


def make_text_parser(pattern: str, allowed: str) -> Parser:
    compiled = re.compile(pattern)

    def parse_value(raw: Any, _base: Path) -> str:
        if not isinstance(raw, str) or not compiled.fullmatch(raw):
            raise ValueError(allowed)
        return raw

    return parse_value


def make_choice_parser(*allowed: str) -> Parser:
    return make_text_parser("|".join(map(re.escape, allowed)), "one of " + ", ".join(f'"{name}"' for name in allowed))


def make_subset_parser(*allowed: str) -> Parser:
    def parse_value(raw: Any, base: Path) -> tuple[str, ...]:
        chosen = set(parse_texts(raw, base))
        if not chosen or not chosen.issubset(allowed):
            raise ValueError("a list with one or more of " + ", ".join(f'"{name}"' for name in allowed))
        return tuple(sorted(chosen))

    return parse_value


def make_int_parser(low: int, high: int) -> Parser:
    def parse_value(raw: Any, _base: Path) -> int:
        value = int(raw) if isinstance(raw, str) and re.fullmatch(r"-?[0-9]{1,12}", raw) else raw
        if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
            raise ValueError(f"a whole number from {low} to {high}")
        return value

    return parse_value


def make_float_parser(low: float, high: float) -> Parser:
    def parse_value(raw: Any, _base: Path) -> float:
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            if not isinstance(raw, bool) and low <= float(raw) <= high:
                return float(raw)
        raise ValueError(f"a number from {low:g} to {high:g}")

    return parse_value


def _parse_amount(raw: Any, parse: Callable[[Any], float], *kinds: type) -> float:
    """Parse text, or a number of one of these kinds. Return -1 if it is invalid."""
    with contextlib.suppress(ValueError):
        return parse(raw) if type(raw) in (str, *kinds) else -1
    return -1


def parse_memory(raw: Any, _base: Path) -> float:
    """Parse a size into bytes. 0 stands for a default that depends on the host."""
    value = _parse_amount(raw, parse_size, int)
    if value != 0 and value < MIN_WORKER_MEMORY:
        raise ValueError(f'0, or a size of at least {MIN_WORKER_MEMORY >> 20} MiB, such as "2GiB"')
    return value


def parse_positive_size(raw: Any, _base: Path) -> float:
    """Parse a size into bytes."""
    if (value := _parse_amount(raw, parse_size, int)) <= 0:
        raise ValueError('a size above 0, such as "10GiB"')
    return value


def make_duration_parser(minimum: float) -> Parser:
    """Parse a duration into seconds. `minimum`: the shortest one allowed, in seconds."""

    def parse_value(raw: Any, _base: Path) -> float:
        if (value := _parse_amount(raw, parse_duration, int, float)) < minimum:
            raise ValueError(f"{DURATION_FORM}, at least {minimum:g} s")
        return value

    return parse_value


def parse_flag(raw: Any, _base: Path) -> bool:
    value = {"true": True, "false": False}.get(raw.lower(), raw) if isinstance(raw, str) else raw
    if not isinstance(value, bool):
        raise ValueError("true or false")  # noqa: TRY004  (one kind of error for one kind of mistake)
    return value


def parse_texts(raw: Any, _base: Path) -> tuple[str, ...]:
    values = [part.strip() for part in raw.split(",") if part.strip()] if isinstance(raw, str) else raw
    if not isinstance(values, list) or not all(isinstance(value, str) and value for value in values):
        raise ValueError("a list of texts")
    return tuple(values)


def _parse_matching_texts(raw: Any, base: Path, pattern: str | re.Pattern[str], allowed: str) -> tuple[str, ...]:
    texts = parse_texts(raw, base)
    if not all(re.fullmatch(pattern, text) for text in texts):
        raise ValueError(allowed)
    return texts


def parse_https_urls(raw: Any, base: Path) -> tuple[str, ...]:
    allowed = 'a list of HTTPS addresses, such as ["https://collect.example.com:8700"]'
    return _parse_matching_texts(raw, base, r"https://[^\s/@?#]+(/[^\s?#]*)?", allowed)


def parse_networks(raw: Any, base: Path) -> tuple[str, ...]:
    values = parse_texts(raw, base)
    for value in values:
        try:
            ipaddress.ip_network(value)
        except ValueError as error:
            raise ValueError(f'a list of CIDR networks such as "10.0.0.0/8" ({error})') from None
    return values


def parse_labels(raw: Any, base: Path) -> dict[str, str]:
    pairs = dict(part.partition("=")[::2] for part in parse_texts(raw, base)) if isinstance(raw, str) else raw
    if not isinstance(pairs, dict) or not all(_is_label(key) and _is_label(value) for key, value in pairs.items()):
        raise ValueError("a table of short texts, letters, digits and . _ / - only")
    return dict(pairs)


def _is_label(word: Any) -> bool:
    return isinstance(word, str) and re.fullmatch(r"[A-Za-z0-9._/-]{1,63}", word) is not None


def parse_programs(raw: Any, base: Path) -> dict[str, tuple[str, ...]]:
    """Parse name -> command. A word that begins with ./ or ../ is a path from `base`."""
    if isinstance(raw, str):
        raw = {name: command.split() for name, _, command in (part.partition("=") for part in parse_texts(raw, base))}
    if not isinstance(raw, dict) or not all(PROGRAM.fullmatch(name) and _is_valid_command(raw[name]) for name in raw):
        raise ValueError('a table of names with their commands, such as { orders = ["python3", "./orders.py"] }')
    return {name: parse_command(words, base) for name, words in raw.items()}


def parse_command(raw: Any, base: Path) -> tuple[str, ...]:
    """Parse the words of a command. A word that begins with ./ or ../ is a path from `base`."""
    words = raw.split() if isinstance(raw, str) else raw
    if not _is_valid_command(words):
        raise ValueError('a list of words, such as ["python3", "./token.py"]')
    return tuple(str(base / word) if word.startswith(("./", "../")) else word for word in words)


def parse_connection_names(raw: Any, base: Path) -> tuple[str, ...]:
    """Parse names of connections, and return each as NAME@TENANT."""
    allowed = 'a list of connections, each as NAME or NAME@TENANT, such as ["lake", "lake@sales"]'
    names = _parse_matching_texts(raw, base, r"[A-Za-z0-9_-]+(@[a-z0-9-]+)?", allowed)
    return tuple(name if "@" in name else f"{name}@default" for name in names)


def parse_functions(raw: Any, base: Path) -> dict[str, str]:
    """Parse a list of functions. Returns each with the folder in which its path begins."""
    references = _parse_matching_texts(raw, base, REFERENCE, f"a list of functions, each as {REFERENCE_FORMS}")
    return dict.fromkeys(references, str(base))


def parse_package_patterns(raw: Any, base: Path) -> tuple[str, ...]:
    allowed = 'a list of package names or patterns without versions, such as ["tap-github", "target-*"]'
    return _parse_matching_texts(raw, base, r"[A-Za-z0-9._*?-]{1,100}", allowed)


def _is_valid_command(words: Any) -> bool:
    if not isinstance(words, list) or not words:
        return False
    return all(isinstance(word, str) and "\0" not in word for word in words)


def parse_path(raw: Any, base: Path) -> Path | None:
    """Return an absolute path, or None for "". Relative paths start at `base`, and `~` is the home folder."""
    if not isinstance(raw, str) or "\0" in raw:
        raise ValueError("a path, as text")
    try:
        return Path(base, Path(raw).expanduser()).absolute() if raw else None
    except RuntimeError:
        raise ValueError("a path; that user has no known home folder here") from None


def parse_ca_file(raw: Any, base: Path) -> Path | None:
    """Parse the name of a file with certificates in PEM."""
    file = parse_existing_file(raw, base)
    if file is not None:
        try:
            ssl.create_default_context(cafile=str(file))
        except (OSError, ssl.SSLError):
            raise ValueError(f"a file with certificates in PEM, not {quote_value(raw)}") from None
    return file


def parse_file_or_pipe(raw: Any, base: Path) -> Path | None:
    """Parse the path of a file that is read once, so it may be a pipe: `--key-file <(...)`."""
    return parse_existing_file(raw, base, pipe=True)


def parse_existing_file(raw: Any, base: Path, *, pipe: bool = False) -> Path | None:
    value = parse_path(raw, base)
    if value is not None:
        mode = _read_file_mode(value, "a file that exists")
        if not (stat.S_ISREG(mode) or (pipe and stat.S_ISFIFO(mode))):
            raise ValueError("the path of a file that exists")
        if not os.access(value, os.R_OK):
            raise ValueError("the path of a file that this user can read")
    return value


def parse_folder(raw: Any, base: Path) -> Path:
    value = parse_path(raw, base)
    if value is None or not stat.S_ISDIR(_read_file_mode(value, "a folder that exists; create it first")):
        raise ValueError("the path of a folder that exists; create it first")
    return value


def parse_key_source(raw: Any, base: Path) -> str:
    """Parse `file:PATH`, `credential:NAME` for systemd, or `command:LINE` for a shell. Empty: none."""
    parse = make_text_parser(
        r"((file|command):[^\0]+|credential:[\w.-]+)?", '"file:PATH", "credential:NAME" or "command:LINE"'
    )
    kind, _, place = parse(raw, base).partition(":")
    return f"file:{parse_path(place, base)}" if kind == "file" else str(raw)


def parse_folder_or_bucket(raw: Any, base: Path) -> str:
    """Parse the place of a backup. A folder may be missing: an unavailable share must not keep a node from starting."""
    if not isinstance(raw, str) or ("://" in raw and not re.fullmatch(r"s3://[\w.-]+(/\S*)?", raw)):
        raise ValueError('a folder, or a bucket such as "s3://backups/collect"')
    return raw if "://" in raw else str(parse_path(raw, base) or "")


def parse_recipients(raw: Any, base: Path) -> tuple[str, ...]:
    from pyrage import RecipientError, x25519

    try:
        return tuple(str(x25519.Recipient.from_str(key)) for key in parse_texts(raw, base))
    except (RecipientError, ValueError):
        raise ValueError('a list of public keys such as ["age1..."]; `collect backup key` makes one') from None


def _read_file_mode(value: Path, what: str) -> int:
    """Raise ValueError if nothing exists at this path, or this user has no access to it."""
    try:
        return value.stat().st_mode
    except OSError as error:
        raise ValueError(f"the path of {what} ({error.strerror})") from None


def quote_value(value: Any) -> str:
    """Quote a value in a message, as written in code and shortened to `MAX_QUOTED_LENGTH` characters."""
    text = repr(value)
    return text if len(text) <= MAX_QUOTED_LENGTH else f"{text[:MAX_QUOTED_LENGTH]}... ({len(text)} characters)"
