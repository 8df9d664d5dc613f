"""Lets one job at a time use a single-use credential, such as a refresh token, and stores its *successor*.

The successor is the value that the server issues in its place. See `node.security.rotations`.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Callable

import msgspec

from collect_node._plugin.context import Successor
from collect_node._plugin.notices import as_warning
from collect_node.plugin import Retryable
from node.base.calls import Ask
from node.base.problems import Refused
from node.execution.host.notices import JobNotices
from node.execution.host.plugin_calls import ReadRotation, StoreRotation
from node.execution.host.plugin_context import TaskLocks
from node.execution.host.plugin_host import PluginHost
from node.security.rotations import KEY_BYTES, RotationFile, RotationRecord, list_rotation_files, pick_newest
from node.spec.tenant_grants import DEFAULT
from state.storage.cipher import Cipher, Undecryptable

ROTATION_EVENT = "a server has replaced a token"
"""A command prints the field `text` of this log event at once, so that the user sees it even if the command fails."""
MAJORITY_WAIT = 5.0
"""Seconds for which a job tries to lock the credential in the mesh while no majority of the nodes answers."""
FILE_LOCK_INTERVAL = 0.02
"""Seconds between two attempts to lock the file."""

_REPLACED = "the server has replaced the refresh token"
_unsaved: dict[bytes, RotationRecord] = {}
"""The records that could not be written to a file. With them, at least this process can go on."""


class JobRotation:
    """The `Rotation` that a plugin gets. It locks a single-use credential, and reads and stores its successor.

    The successor is the value that the server issues in its place, such as the next refresh token.

    Args:
        stated: The credential as the task states it.
        issuer: The server that issues its successors.
        host: The services of the process.
        notices: Receives the warnings and log lines.
        tenant: The tenant of the job.
        protect: Makes the job mask a successor, and bind it to the same hosts as `stated`.

    """

    def __init__(
        self,
        stated: str,
        issuer: str,
        *,
        host: PluginHost,
        notices: JobNotices,
        tenant: str,
        protect: Callable[[str], None],
    ) -> None:
        # With the issuer in the hash, a task cannot plant or obtain a successor by naming a server of its own.
        digest = hashlib.blake2b(msgspec.msgpack.encode((stated, issuer)), person=b"rotation").digest()
        self._cipher = Cipher((digest[:32],))
        self._key = digest[-KEY_BYTES:]
        self._host = host
        self._notices = notices
        self._tenant = tenant
        self._protect = protect
        self._record: RotationRecord | None = None

        if host.policy.is_temporary:
            self._ask_mesh = None
            self._files = list_rotation_files(self._key, None)
        else:
            self._ask_mesh = host.ask
            self._files = list_rotation_files(self._key, host.secrets.folder and host.secrets.folder.parent)

    async def read(self) -> Successor | None:
        records = [_unsaved.get(self._key), *(file.read() for file in self._files)]
        if self._ask_mesh is not None:
            try:
                records.append(await self._ask_mesh(ReadRotation(self._key)))
            except Refused as refused:
                raise Retryable(f"the newest refresh token is unknown: {refused}", code="secret") from None
        self._record = pick_newest(records)
        if self._record is None:
            return None

        try:
            successor = msgspec.msgpack.decode(self._cipher.decrypt(self._record.sealed), type=Successor)
        except (Undecryptable, msgspec.MsgspecError):
            raise Retryable("the stored refresh token is damaged; state a new one", code="secret") from None
        self._protect(successor.value)
        return successor

    @contextlib.asynccontextmanager
    async def hold(self) -> AsyncIterator[Successor | None]:
        async with contextlib.AsyncExitStack() as stack:
            await self._lock_mesh(stack)
            for file in self._files:
                await _lock_file(stack, file)
            yield await self.read()

    async def _lock_mesh(self, stack: contextlib.AsyncExitStack) -> None:
        if self._ask_mesh is None:
            return
        locks = TaskLocks(self._ask_mesh, DEFAULT, lambda: "a sign-in")  # several tenants may be granted one secret
        while True:
            try:
                await stack.enter_async_context(locks.hold(f"rotation-{self._key.hex()}", wait=MAJORITY_WAIT))
            except Retryable as error:
                is_taken = isinstance(error.__cause__, Refused) and error.__cause__.problem.status == 409
                if is_taken:
                    continue
                # Many servers never rotate, and their tasks must not depend on a majority.
                if await self.read() is not None:
                    raise Retryable(f"the refresh token may be used only once, but {error}", code="locked") from None
            return

    async def store(self, successor: Successor) -> None:
        self._protect(successor.value)
        previous = self._record
        at_ms = max(int(self._host.clock() * 1000), previous.at_ms + 1 if previous else 0)
        sealed = self._cipher.encrypt(msgspec.msgpack.encode(successor))
        record = RotationRecord(self._key, at_ms, sealed, self._tenant)
        self._record = record

        folders = []
        for file in self._files:
            with contextlib.suppress(OSError):  # one place is enough
                file.write(record)
                folders.append(file.path.parent)
        if not folders:
            _unsaved[self._key] = record

        if self._ask_mesh is not None:
            await self._share_record(self._ask_mesh, record)
        elif not folders:
            self._notices.log_event(
                ROTATION_EVENT,
                text=f"warning: {_REPLACED}, and the new one cannot be kept; "
                "set XDG_STATE_HOME to a writable folder, and state a new refresh token",
            )
        elif previous is None:  # a command cannot tell whether its folder outlasts it, so it says this once
            self._notices.log_event(
                ROTATION_EVENT,
                text=f"note: {_REPLACED}. The new one is in {folders[0]}; "
                "the one that you gave now works only together with that folder",
            )

    async def _share_record(self, ask: Ask, record: RotationRecord) -> None:
        try:
            await ask(StoreRotation(record))
        except Refused as refused:
            text = f"{_REPLACED}, and the mesh cannot keep the new one: {refused}; you may have to state another"
            self._notices.report(as_warning(text))
            await self._notices.raise_alert(text, critical=True)


async def _lock_file(stack: contextlib.AsyncExitStack, file: RotationFile) -> None:
    while True:
        try:
            stack.enter_context(file.lock())
        except BlockingIOError:
            await asyncio.sleep(FILE_LOCK_INTERVAL)
            continue
        except OSError:
            pass  # the folder is not writable, which matters only if the server replaces the token
        return
