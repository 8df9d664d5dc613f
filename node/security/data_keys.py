"""The keys with which a node encrypts its data directory. They are stored there, wrapped by the operator's key.

Each new operator key creates a new data key. A key change can be interrupted at any moment, because of its order: save
the keys, rewrite log and archive, then record that this is done. Earlier data keys are kept for data that was damaged
during the rewrite.
"""

import os
import subprocess
from pathlib import Path

import msgspec

from collect_node.platform.files import path_exists
from node.base.data_directory import CannotStart
from node.config.config import Config, EncryptionConfig
from state.storage.cipher import Cipher, Undecryptable, is_encrypted
from state.storage.durable import replace_file

DATA_KEYS_FILE = "data.keys"
MIN_KEY_LENGTH = 32
"""Minimum length of the operator's key. It must be random: nothing slows down password guessing."""
COMMAND_TIMEOUT = 60


class _KeyFile(msgspec.Struct, kw_only=True):
    """The stored form of the data keys.

    `state`: the number of the key that encrypts log and archive, from 1. 0: unencrypted. -1: being rewritten.
    """

    version: int = 1
    keys: list[bytes] = []
    state: int = 0


class DataKeys:
    """Reads the keys, and changes nothing. Raises CannotStart, OSError.

    `secrets`, `state`: the ciphers for secrets and for log and archive. `needs_rewrite`: log and archive must be
    rewritten.
    """

    def __init__(self, data: Path, config: EncryptionConfig) -> None:
        self._path = data / DATA_KEYS_FILE
        self._wrapper = Cipher([read_key("encryption.key", config.key)] if config.key else [])
        self._stored, self._new = self._read_key_file(config)
        keys = self._stored.keys
        if self._new:
            keys.append(os.urandom(32))
        self.secrets = Cipher(keys)
        self.state = Cipher(keys, plain=not config.state)
        self._wanted = len(keys) if config.state else 0
        self.needs_rewrite = self._stored.state != self._wanted

    def _read_key_file(self, config: EncryptionConfig) -> tuple[_KeyFile, bool]:
        """Return the keys, and whether the operator's key is new."""
        if not path_exists(self._path):
            return _KeyFile(), True
        data = self._path.read_bytes()
        try:
            plain = self._wrapper.decrypt(data)
            new = bool(config.key) != is_encrypted(data)
        except Undecryptable:
            plain = self._decrypt_with_old_key(data, config)
            new = True
        try:
            return msgspec.msgpack.decode(plain, type=_KeyFile), new
        except ValueError:
            raise CannotStart(f"{self._path} is damaged; put a copy back, or use a new data directory") from None

    def _decrypt_with_old_key(self, data: bytes, config: EncryptionConfig) -> bytes:
        try:
            return Cipher([read_key("encryption.old_key", config.old_key)] if config.old_key else []).decrypt(data)
        except Undecryptable as error:
            raise CannotStart(
                f"{self._path} cannot be opened: {error}. Name the key that this node used last in encryption.key; "
                "to change the key, name the last one in encryption.old_key"
            ) from None

    def save(self) -> None:
        """Store new keys, and mark a pending rewrite. Call it before anything is encrypted."""
        if self._new or self.needs_rewrite:
            self._write_key_file(-1 if self.needs_rewrite else self._wanted)

    def mark_data_reencrypted(self) -> None:
        self._write_key_file(self._wanted)

    def _write_key_file(self, state: int) -> None:
        self._stored.state = state
        replace_file(self._path, self._wrapper.encrypt(msgspec.msgpack.encode(self._stored)))


def load_secrets_cipher(config: Config) -> Cipher:
    """Return the cipher for a command on a node's host. If the keys cannot be read, only using a secret fails."""
    try:
        return DataKeys(config.node.data_dir, config.encryption).secrets
    except (CannotStart, OSError):
        return Cipher()


def read_key(field: str, source: str) -> bytes:
    """Read the operator's key. `source`: see `node.config.values.parse_key_source`. Raises CannotStart."""
    kind, _, argument = source.partition(":")
    try:
        key = _read_key_source(kind, argument).strip()
    except OSError as error:
        raise CannotStart(f"{field}: the {kind} gives no key: {error}") from None
    if len(key) < MIN_KEY_LENGTH:
        raise CannotStart(
            f"{field}: the {kind} gives {len(key)} characters; a key has at least {MIN_KEY_LENGTH} random ones, "
            "as from `openssl rand -hex 32`"
        )
    return key


def _read_key_source(kind: str, argument: str) -> bytes:
    if kind == "file":
        return Path(argument).read_bytes()
    if kind == "credential":
        if not (folder := os.environ.get("CREDENTIALS_DIRECTORY")):
            raise OSError(f"systemd has passed none; add LoadCredential={argument}:FILE to the unit")
        return Path(folder, argument).read_bytes()
    assert kind == "command"
    try:
        return subprocess.check_output(argument, shell=True, timeout=COMMAND_TIMEOUT)  # noqa: S602 -- from node.toml
    except subprocess.CalledProcessError as error:
        raise OSError(f"it ended with exit code {error.returncode}") from None
    except subprocess.TimeoutExpired:
        raise OSError(f"it did not end within {COMMAND_TIMEOUT} s") from None
