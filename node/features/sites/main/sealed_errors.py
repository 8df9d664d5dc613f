"""Carries the error of a delivery through the site to the users of the main mesh, so that the site cannot read it.

An error may name the sink's server and user, or quote the rows of another site. Masking is not enough: a site could
guess a password letter by letter, from the parts of its own text that come back masked. So the site gets the error
encrypted, and returns it with its reports. Any node can decrypt it, and none has to keep it.
"""

import contextlib
import hashlib
import itertools

from msgspec.structs import replace

from collect_node.schema.sites import TaskReport
from node.execution.remote.session_calls import SessionOutput
from node.features.sites.main.records import Authorities
from node.features.sites.main.sightings import MAX_TEXT, MAX_WARNINGS
from node.service import ServiceHost
from state.storage.cipher import Cipher, Undecryptable

PLACEHOLDER = "the main mesh has not stored the records; `collect sites show` there has the reason"
"""Sites return this text, and nodes of any version search for it. Do not reword it."""
_MIRROR_SEQUEL = "the site tries a new load by itself"
_HISTORY_SEQUEL = (
    "the history lacks its changes until the next run loads it again; pause and resume a task that is running"
)


def _build_cipher(host: ServiceHost) -> Cipher | None:
    if (authority := host.get_shared_records(Authorities).get(b"")) is None:
        return None
    return Cipher([hashlib.blake2b(authority.seed, digest_size=32, person=b"site-errors").digest()])


def seal_error(output: SessionOutput, host: ServiceHost) -> SessionOutput:
    """Encrypt the error, if there is one. All errors get the same length."""
    if not output.error:
        return output
    cipher = _build_cipher(host)
    padded = output.error.encode()[:MAX_TEXT].ljust(MAX_TEXT)
    return replace(output, error=PLACEHOLDER, sealed_error=cipher.encrypt(padded).hex() if cipher else "")


def unseal_errors(report: TaskReport, host: ServiceHost, *, is_mirror: bool) -> None:
    """Put the text of a sealed error in the place of its placeholder, and describe the tables that the sink stops."""
    backlog = report.backlog
    if text := _decrypt_error(backlog.sealed_error, host):
        backlog.error = backlog.error.replace(PLACEHOLDER, text, 1)

    count = len(report.stopped) + len(backlog.stopped)
    sequel = _MIRROR_SEQUEL if is_mirror else _HISTORY_SEQUEL
    for table, sealed in itertools.islice(backlog.stopped.items(), MAX_WARNINGS):
        reason = _decrypt_error(sealed, host).rstrip(".") or "the sink cannot store it"
        report.stopped.append(f"table {table} is stopped: {reason}; {sequel}")
    if count > MAX_WARNINGS:
        more = f"{count - MAX_WARNINGS + 1:,} more tables are stopped; `collect show` at the site lists them"
        report.stopped[MAX_WARNINGS - 1 :] = [more]

    backlog.sealed_error = ""
    backlog.stopped = {}


def _decrypt_error(sealed: str, host: ServiceHost) -> str:
    if sealed and (cipher := _build_cipher(host)):
        with contextlib.suppress(Undecryptable, ValueError):
            return cipher.decrypt(bytes.fromhex(sealed)).decode(errors="ignore").rstrip()
    return ""
