"""Looks up the secret values of this node and removes them from everything that is logged, reported or stored.

A spec contains only `{secret = "NAME"}`. The value comes from the environment variable `COLLECT_SECRET_NAME`,
or from the file `secrets/NAME` in the data directory. Only the owner may be able to read that file. The node
encrypts what it writes there.

A secret may be bound to hosts. They are listed in `COLLECT_SECRET_NAME__HOSTS`, or in the file `secrets/NAME.hosts`.

A named connection is a secret with the name `NAME@TENANT`, to which no `{secret = ...}` can refer.

A connector may replace the value of a secret. An environment variable cannot be changed, so the new value goes to a
file in `connectors/.rotated`, encrypted with the value of the variable. It applies until the variable is changed.
"""

import contextlib
import functools
import hashlib
import os
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from collect_node.platform.files import get_permissions, path_exists
from collect_node.platform.paths import find_case_twin, require_no_case_twin
from collect_node.plugin import Permanent, Retryable
from collect_node.schema.connections import NAME_PATTERN, ConnectionInfo
from node.spec.connections import Connection, make_connection_key
from plugins.shared.options.decoding import MASK
from plugins.shared.options.masking import MIN_LENGTH, mask_text
from state.storage.cipher import PLAIN, Cipher, Undecryptable
from state.storage.durable import replace_file

VARIABLE_PREFIX = "COLLECT_SECRET_"
HOSTS_VARIABLE = "__HOSTS"
HOSTS_FILE = ".hosts"
"""Suffixes for the name of a secret. No secret's own name may end with one."""
UNSHARED_FOLDER = ".unshared"
"""The folder that has an empty file for each secret which was replaced here and has not reached the other nodes yet."""
SETTLE_SECONDS = 2.0
"""A file that was changed more recently is read each time. File systems round their timestamps by up to this much, so a
second change might leave the same one."""
MAX_CACHED_FILES = 256
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}(?<!__HOSTS)(?<!\.(?i:hosts))")
_STORED_NAME = re.compile(rf"{_NAME.pattern}|{NAME_PATTERN}@[a-z0-9-]{{1,63}}")
_decode_connection = functools.lru_cache(MAX_CACHED_FILES)(msgspec.json.Decoder(Connection).decode)


class Secrets:
    """Reads and stores the secrets and named connections of one node.

    Args:
        folder: The folder `secrets` in the data directory; None to use only the environment.
        environment: The environment variables; by default `os.environ`.
        cipher: Encrypts and decrypts the files.

    """

    def __init__(
        self, folder: Path | None, environment: Mapping[str, str] | None = None, *, cipher: Cipher = PLAIN
    ) -> None:
        self.folder = folder
        self.cipher = cipher
        self._environment = os.environ if environment is None else environment
        self._variables = {key[len(VARIABLE_PREFIX) :] for key in self._environment if key.startswith(VARIABLE_PREFIX)}
        self._read_version = functools.lru_cache(MAX_CACHED_FILES)(lambda name, _version: self._read_file(name))

    def list_names(self) -> frozenset[str]:
        """Return the names of the secrets that this node has. Values are not read."""
        return frozenset(filter(_STORED_NAME.fullmatch, self._variables.union(self._list_files())))

    def _list_files(self) -> list[str]:
        if self.folder is not None:
            with contextlib.suppress(OSError):  # an unreadable folder counts as empty
                return os.listdir(self.folder)  # noqa: PTH208 -- thousands of paths would cost more than the call
        return []

    def read_hosts(self, name: str) -> tuple[str, ...] | None:
        """Return the hosts that the secret may be sent to, or None for all. An unreadable list counts as empty."""
        listed = self._environment.get(VARIABLE_PREFIX + name + HOSTS_VARIABLE)
        if listed is None and self.folder is not None:
            try:
                listed = (self.folder / (name + HOSTS_FILE)).read_text(encoding="utf-8")
            except FileNotFoundError:
                return None
            except (OSError, UnicodeDecodeError):
                return ()
        return None if listed is None else tuple(listed.replace(",", " ").split())

    def list_host_bindings(self) -> dict[str, tuple[str, ...]]:
        """Return the secrets that are restricted to certain hosts, with those hosts."""
        files = set(self._list_files())
        bound = {file.removesuffix(HOSTS_FILE) for file in files if file.endswith(HOSTS_FILE)}
        named = {key.removesuffix(HOSTS_VARIABLE) for key in self._variables}
        names = filter(_STORED_NAME.fullmatch, (bound | named) & (files | self._variables))
        return {name: hosts for name in sorted(names) if (hosts := self.read_hosts(name)) is not None}

    def get(self, name: str) -> str:
        """Return the value of a secret.

        Raises Retryable (code "secret") if this node has no value: it may be added later, or another node may
        have it. Raises Permanent if `name` is not a valid name.
        """
        if not is_valid_secret_name(name):
            raise Permanent(f"secret {name!r}: not a valid name; use up to 64 letters, digits, _ . -", code="secret")
        if not (value := self.read_value(name)):
            raise _build_secret_error(
                name,
                f"this node has no value for it; set the environment variable {VARIABLE_PREFIX}{name} "
                f"or write it to secrets/{name} in the data directory (mode 0600)",
            )
        return value

    def read_value(self, name: str) -> str | None:
        """Return the value of a secret or a connection, or None. Raises Retryable if its file cannot be read."""
        value = self._environment.get(VARIABLE_PREFIX + name)
        if value is None and self.folder is not None and _STORED_NAME.fullmatch(name):
            version = _read_file_version(f"{self.folder}{os.sep}{name}")
            return self._read_file(name) if version is None else self._read_version(name, version)
        if value and self.folder is not None and "@" not in name:
            path, cipher = self._locate_rotated_value(name, value)
            return _read_secret_file(path, name, cipher) or value
        return value

    def _read_file(self, name: str) -> str | None:
        assert self.folder is not None
        path = self.folder / name
        return None if find_case_twin(path) else _read_secret_file(path, name, self.cipher)

    def _locate_rotated_value(self, name: str, original: str) -> tuple[Path, Cipher]:
        assert self.folder is not None
        digest = hashlib.blake2b(os.fsencode(f"{name}={original}")).digest()
        return self.folder.parent / "connectors" / ".rotated" / digest[32:48].hex(), Cipher((digest[:32],))

    def replace_value(self, name: str, value: str) -> None:
        """Store on this host the value with which a connector has replaced a secret. Raises OSError.

        A secret in a file is marked for the node to send to the others. One from an environment variable is not.
        """
        assert self.folder is not None
        if original := self._environment.get(VARIABLE_PREFIX + name):
            path, cipher = self._locate_rotated_value(name, original)
            replace_file(path.resolve(), cipher.encrypt(value.encode()))
        else:
            self.put(name, value, self.read_hosts(name))
            replace_file(self.folder / UNSHARED_FOLDER / name, b"")

    def read_connection(self, tenant: str, name: str) -> Connection:
        """Return a connection. Raises Retryable (code "secret") if this node does not have it."""
        with contextlib.suppress(msgspec.DecodeError):
            return _decode_connection(self.read_value(make_connection_key(tenant, name)) or "")
        raise Retryable(
            f"this node does not have the connection {name!r}; `collect connections list` shows which nodes have it",
            code="secret",
        )

    def list_connections(self) -> dict[str, ConnectionInfo]:
        """Return the connections in the environment, by their keys. The catalog of the mesh has all others."""
        connections = {}
        for key in self._variables:
            name, _, tenant = key.partition("@")
            with contextlib.suppress(Retryable):
                if tenant:
                    connections[key] = self.read_connection(tenant, name).info
        return connections

    def get_with_hosts(self, name: str) -> tuple[str, tuple[str, ...] | None]:
        """Return a secret's value and hosts, consistent even while both are being replaced. Raises as `get` does."""
        value = self.get(name)
        hosts = self.read_hosts(name)
        if self.get(name) != value:
            raise _build_secret_error(name, "it is being replaced")
        return value, hosts

    def find_env_variable(self, name: str) -> str | None:
        """Return the environment variable that sets the secret or its hosts, if any. It overrides the file."""
        variables = (VARIABLE_PREFIX + name, VARIABLE_PREFIX + name + HOSTS_VARIABLE)
        return next((variable for variable in variables if variable in self._environment), None)

    def put(self, name: str, value: str, hosts: Sequence[str] | None) -> None:
        """Write the secret to the data directory. Raises OSError."""
        assert self.folder is not None
        require_no_case_twin(self.folder / name)
        hosts_file = self.folder / (name + HOSTS_FILE)
        # Delete the old value first, so that it is never sent to the new hosts.
        if self.read_hosts(name) != (None if hosts is None else tuple(hosts)):
            (self.folder / name).unlink(missing_ok=True)
        if hosts is None:
            hosts_file.unlink(missing_ok=True)
        else:
            replace_file(hosts_file, "".join(f"{host}\n" for host in hosts).encode())
        replace_file(self.folder / name, self.cipher.encrypt(value.encode()))

    def encrypt_all_files(self) -> None:
        """Encrypt all files with the newest key. Links and files on a read-only mount stay as they are."""
        assert self.folder is not None
        for name in self.list_names():
            path = self.folder / name
            with contextlib.suppress(OSError, Retryable):
                value = None if path.is_symlink() else _read_secret_file(path, name, self.cipher)
                if value:
                    written = path.stat().st_mtime_ns  # tells whether the mesh has a newer value
                    replace_file(path, self.cipher.encrypt(value.encode()))
                    os.utime(path, ns=(written, written))

    def delete(self, name: str) -> bool:
        """Remove the secret from the data directory. Returns whether it was there. Raises OSError."""
        assert self.folder is not None
        if find_case_twin(self.folder / name):
            return False
        existed = path_exists(self.folder / name)
        for path in (self.folder / name, self.folder / (name + HOSTS_FILE)):
            path.unlink(missing_ok=True)
        return existed


def build_connection_variable(connection: Connection) -> dict[str, str]:
    """Return the environment variable that gives a connection to a node and its workers, without writing a file."""
    key = make_connection_key(connection.info.tenant, connection.info.name)
    return {VARIABLE_PREFIX + key: msgspec.json.encode(connection).decode()}


def is_valid_secret_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def _read_file_version(path: str) -> tuple[int, ...] | None:
    """Return numbers that differ after any change of the file or its permissions. None: it must be read to tell."""
    settled_ns = (time.time() - SETTLE_SECONDS) * 1e9
    try:
        status = os.stat(path)  # noqa: PTH116 -- a Path costs more than the call, which each job makes
    except OSError:
        return None
    if max(status.st_mtime_ns, status.st_ctime_ns) > settled_ns:
        return None
    return status.st_dev, status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _read_secret_file(path: Path, name: str, cipher: Cipher) -> str | None:
    try:
        mode = get_permissions(path.stat())
        if mode & 0o077:
            raise _build_secret_error(
                name, f"other users can read secrets/{name} (mode {mode:04o}); run chmod 600 on it"
            )
        return cipher.decrypt(path.read_bytes()).decode().rstrip("\r\n")
    except Undecryptable as error:
        raise _build_secret_error(name, f"{error}; check encryption.key, or store the secret again") from None
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise _build_secret_error(name, f"secrets/{name} cannot be read ({type(error).__name__})") from None


def _build_secret_error(name: str, reason: str) -> Retryable:
    return Retryable(f"secret {name!r}: {reason}", code="secret")


def mask_secrets(text: str, values: Iterable[str]) -> str:
    """Mask all secret values in `text`, including the start of a value at the end of a truncated text."""
    secrets = frozenset(values)
    text = mask_text(text, secrets)
    for value in secrets:
        for length in range(min(len(value) - 1, len(text)), MIN_LENGTH - 1, -1):
            if text.endswith(value[:length]):
                return text[:-length] + MASK
    return text


def replace_surrogates(text: str) -> str:
    """Replace lone surrogates, so that the text can be stored."""
    return text.encode("utf-8", "replace").decode()


def mask_record(record: Any, values: Iterable[str]) -> Any:
    """Mask the secrets in all strings of a JSON value, including keys."""
    if isinstance(record, str):
        return mask_secrets(record, values)
    if isinstance(record, dict):
        return {mask_record(key, values): mask_record(value, values) for key, value in record.items()}
    if isinstance(record, list | tuple):
        return [mask_record(item, values) for item in record]
    return record
