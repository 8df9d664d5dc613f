"""Collects settings from file, environment and flags, decides which one wins, and keeps the place of each value."""

import difflib
import re
import tomllib
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from node.config.keys import ConfigKey
from node.config.values import quote_value

PREFIX = "COLLECT_"
SECRET_PREFIX = "COLLECT_SECRET_"  # noqa: S105 -- begins the names of variables
MAX_FILE_BYTES = 1 << 20
"""Bytes. A larger file is not a configuration file."""
PASSWORD = re.compile(r"^(\S{1,20}://[^:/]*:).*@")
"""Matches the password in a URL, so that messages can hide it."""
ROOT_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")


class RawSetting(msgspec.Struct, frozen=True):
    """One value as written. `where`: its place for messages (`node.toml:12`). `base`: where relative paths start."""

    raw: Any
    where: str
    base: Path


class ConfigItem(msgspec.Struct, frozen=True, kw_only=True):
    """One error. `where`: its place. `key`: "" for the file as a whole. `message`: what is wrong and what to do."""

    where: str
    key: str
    message: str
    value: Any = None

    def __str__(self) -> str:
        given = PASSWORD.sub(r"\1***@", self.value) if isinstance(self.value, str) else self.value
        value = f" = {quote_value(given)}" if given is not None else ""
        return f"{self.where}: {self.key}{value} {self.message}" if self.key else f"{self.where}: {self.message}"


class ConfigError(Exception):
    """The configuration has errors; `items` lists them all. Nothing was started."""

    def __init__(self, items: Sequence[ConfigItem]) -> None:
        super().__init__("\n".join(map(str, items)))
        self.items = list(items)


def get_current_folder() -> Path:
    """Return the current folder. Raises ConfigError if it was deleted."""
    try:
        return Path.cwd()
    except OSError as error:
        message = f"the current folder no longer exists ({error.strerror}): change to another and start again"
        raise ConfigError([ConfigItem(where="collect-node", key="", message=message)]) from None


def is_path_present(path: Path) -> bool:
    """Check whether `path` exists, even as a broken link or an unreadable file, which must be reported."""
    try:
        path.lstat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    return True


def gather_settings(
    path: Path | None,
    environ: Mapping[str, str],
    flags: Mapping[str, Any],
    *,
    known: Mapping[str, ConfigKey],
    cwd: Path,
) -> tuple[dict[str, RawSetting], list[ConfigItem]]:
    """Return the winning entry of each known key, and the errors: an unreadable file, unknown keys."""
    items: list[ConfigItem] = []
    sections = {name.split(".")[0] for name in known}
    written = [*_read_config_file(path, items, sections), *_read_environ(environ, cwd)]
    written += [
        (key, RawSetting(raw, f"flag {flag.name}", cwd)) for key, raw in flags.items() if (flag := known[key].flag)
    ]
    entries: dict[str, RawSetting] = {}
    for key, entry in written:
        if _to_wildcard_key(key) in known:
            entries[key] = entry
        else:
            items.append(ConfigItem(where=entry.where, key=key, message=_explain_unknown_key(key, list(known))))
    return entries, items


def _to_wildcard_key(key: str) -> str:
    """Turn `roots.NAME.path` into `roots.*.path`. A key with an invalid root name stays, and is then unknown."""
    parts = key.split(".")
    if len(parts) == 3 and parts[0] in ("roots", "credentials") and ROOT_NAME.fullmatch(parts[1]):
        parts[1] = "*"
    return ".".join(parts)


def _explain_unknown_key(key: str, known: Sequence[str]) -> str:
    """Return the message for a key that is not `known`, with the form or the nearest key that may be meant."""
    parts = key.split(".")

    # The keys of roots and credentials have the form SECTION.NAME.KEY.
    lacks_part = len(parts) == 2
    has_invalid_name = len(parts) == 3 and not ROOT_NAME.fullmatch(parts[1])
    if parts[0] == "roots" and has_invalid_name:
        return "is not a root name: use 1 to 32 lower-case letters, digits, _ or -"
    if parts[0] == "roots" and lacks_part:
        return "is unknown; a root has a name and a path: roots.NAME.path"
    if parts[0] == "credentials" and (lacks_part or has_invalid_name):
        return "is unknown; write credentials.NAME.KEY, with a NAME of 1 to 32 lower-case letters, digits, _ or -"

    sections = sorted({name.split(".")[0] for name in known})
    if key in sections:
        return f"is a section, not a value; its keys are {key}.NAME"
    if parts[0] in sections:
        names = [name for name in known if name.startswith(parts[0] + ".")]
        near = difflib.get_close_matches(_to_wildcard_key(key), names, n=1, cutoff=0.0)[0]
        return f"is unknown; the nearest key is {near}"

    near_keys = difflib.get_close_matches(key, known, n=1, cutoff=0.5)
    hint = f"the nearest key is {near_keys[0]}" if near_keys else f"sections: {', '.join(sections)}"
    return f"is unknown; {hint}"


def _read_config_file(
    path: Path | None, errors: list[ConfigItem], sections: Container[str]
) -> list[tuple[str, RawSetting]]:
    """Return the settings of the file by their dotted keys. If it cannot be read, add that to `errors` instead."""
    if path is None:
        return []

    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
        if len(data) <= MAX_FILE_BYTES:
            text = data.decode("utf-8-sig")
            values = _flatten_table(tomllib.loads(text), sections)
            lines = _index_lines(text)
            return [
                (key, RawSetting(raw, _locate_key(path, key, lines), path.absolute().parent)) for key, raw in values
            ]
        message = "is larger than 1 MiB, so it is not a configuration file"
    except OSError as error:
        message = f"cannot be read: {error.strerror}"
    except UnicodeDecodeError as error:
        message = f"is not UTF-8 text (byte {error.start})"
    except tomllib.TOMLDecodeError as error:
        message = f"is not valid TOML: {error}"
    except (ValueError, RecursionError) as error:
        message = f"is not valid TOML: a number is too long, or brackets are nested too deeply ({error})"

    line = re.search(r"\(at line (\d+), column \d+\)", message)
    errors.append(ConfigItem(where=f"{path}:{line[1]}" if line else str(path), key="", message=message))
    return []


def _flatten_table(table: Mapping[str, Any], sections: Container[str]) -> list[tuple[str, Any]]:
    """List the values under dotted keys: `section.key` or `roots.NAME.key`. Deeper tables are values.

    An empty table counts as a value unless it is one of `sections`, so that a misspelt section is reported.
    """
    values: list[tuple[str, Any]] = []
    for section, content in table.items():
        if not isinstance(content, dict) or (not content and section not in sections):
            values.append((section, content))
            continue
        for key, value in content.items():
            if section in ("roots", "stores", "credentials") and isinstance(value, dict) and value:
                values += [(f"{section}.{key}.{name}", inner) for name, inner in value.items()]
            else:
                values.append((f"{section}.{key}", value))
    return values


def _index_lines(text: str) -> dict[str, int]:
    """Map each dotted key or section to its line, which tomllib does not. A missed key is reported without one."""
    section = ""
    lines: dict[str, int] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if header := re.match(r"\s*\[\s*([^\[\]]+?)\s*\]", line):
            section = header[1].replace('"', "") + "."
            lines.setdefault(section.rstrip("."), number)
        elif key := re.match(r"\s*([A-Za-z0-9_.\"-]+)\s*=", line):
            lines.setdefault(section + key[1].replace('"', ""), number)
    return lines


def _locate_key(path: Path, key: str, lines: Mapping[str, int]) -> str:
    """Return `file:line` of the key, else of the table that holds it, else the file."""
    while key and key not in lines:
        key = key.rpartition(".")[0]
    return f"{path}:{lines[key]}" if key else str(path)


def _read_environ(environ: Mapping[str, str], cwd: Path) -> list[tuple[str, RawSetting]]:
    """Return the settings of the variables COLLECT_<SECTION>__<KEY>, by their dotted keys."""
    settings = []
    for name, text in sorted(environ.items()):
        if name.startswith(PREFIX) and "__" in name and not name.startswith(SECRET_PREFIX):
            key = name.removeprefix(PREFIX).lower().replace("__", ".")
            settings.append((key, RawSetting(text, f"environment {name}", cwd)))
    return settings
