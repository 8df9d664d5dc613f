"""The certificate of the API: read again when its files change, so that a renewal needs no restart."""

import asyncio
import logging
import ssl
from pathlib import Path

from node.base.data_directory import CannotStart

log = logging.getLogger(__name__)

RELOAD_INTERVAL = 5.0
"""Seconds between two checks of the files."""


FileStamp = tuple[int, int, int]
"""Device, inode, time of the last change (ns) of a file. Links are followed: a renewal may replace a link."""
MISSING_FILE: FileStamp = (0, 0, 0)


class TlsError(CannotStart):
    """Certificate or key cannot be used; the message names the file and the reason."""


class Certificate:
    """The API's certificate chain and key (PEM). Raises TlsError if they are unusable at startup.

    `context` is for the server. Each handshake uses the newest pair that could be loaded. Open connections keep theirs.
    """

    def __init__(self, cert: Path, key: Path, section: str = "http") -> None:
        self._cert = cert
        self._key = key
        self._section = section
        self._seen = self._read_file_stamps()
        self.context = self._newest = load_tls(cert, key, section)
        self.context.sni_callback = self._use_newest_context

    async def reload_forever(self) -> None:
        """Watch the files for as long as the node runs."""
        while True:
            await asyncio.sleep(RELOAD_INTERVAL)
            self.reload_if_changed()

    def reload_if_changed(self) -> None:
        """Reload the files if they have changed. If the new pair is unusable, keep the old one."""
        stamp = self._read_file_stamps()
        if stamp == self._seen:
            return
        self._seen = stamp
        try:
            self._newest = load_tls(self._cert, self._key, self._section)
        except TlsError as error:
            log.warning("%s; the API keeps its previous certificate", error)
        else:
            log.info("new connections to the API use the renewed certificate %s", self._cert)

    def _use_newest_context(self, connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
        connection.context = self._newest

    def _read_file_stamps(self) -> tuple[FileStamp, FileStamp]:
        return _read_file_stamp(self._cert), _read_file_stamp(self._key)


def load_tls(cert: Path, key: Path, section: str = "http") -> ssl.SSLContext:
    """Create a server context with this chain and key (PEM), TLS 1.2 or later. Raises TlsError."""
    for name, path in ((f"{section}.tls_cert", cert), (f"{section}.tls_key", key)):
        if _read_file_stamp(path) == MISSING_FILE:
            raise TlsError(f"{name}: there is no file {str(path)!r}")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(cert, key, password=_refuse_key_passphrase)
    except (ssl.SSLError, OSError, ValueError) as error:
        raise TlsError(f"{section}.tls_cert {str(cert)!r} with {section}.tls_key {str(key)!r}: {error}") from None
    return context


def _read_file_stamp(path: Path) -> FileStamp:
    try:
        stat = path.stat()
    except OSError:
        return MISSING_FILE
    return stat.st_dev, stat.st_ino, stat.st_mtime_ns


def _refuse_key_passphrase() -> str:
    raise ValueError("the key is encrypted; give one without a passphrase, readable by the node alone")
