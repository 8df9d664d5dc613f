"""Runs the SWIM machine on its own thread, with its own event loop and sockets.

The thread runs nothing but membership, so no ledger, JSON, SQLite or plugin can delay an answer to a probe. Time is
CLOCK_BOOTTIME, which continues while the machine sleeps. The control plane carries two kinds of message: packets of
the SWIM machine, and the roster exchange, which brings the keys that are needed to dial other members.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

import msgspec

from gossip.effects import Changed, Conflict, Leave, Retire, SetMeta
from gossip.identity import NodeId
from gossip.member import Member, MemberState, Meta, encode_meta
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.mesh.membership.enrollment import Enrollment
from node.mesh.membership.own_address import Admission
from node.mesh.membership.swim_driver import MembershipConfig, NodeCredentials, SwimDriver
from node.mesh.membership.timer import LoopHeartbeat
from node.mesh.transport.base import SyncContext
from plugins.shared.concurrency import TaskSet

OnChange = Callable[[Member, MemberState | None], None]
"""(member, its state before, or None if it was unknown)"""


HEARTBEAT_CHECK_INTERVAL = 0.5
"""Seconds between two checks of the main loop's heartbeat."""
T = TypeVar("T")

log = get_logger(__name__)


class Membership:
    """The membership of this node. Call its methods on the main loop's thread; callbacks arrive there too."""

    def __init__(
        self,
        context: SyncContext,
        credentials: NodeCredentials,
        settings: MembershipConfig,
        *,
        on_change: OnChange,
        on_conflict: Callable[[Conflict], None],
    ) -> None:
        self._context = context
        self._credentials = credentials
        self._settings = settings
        self._on_change = on_change
        self._on_conflict = on_conflict
        self.shared_records = credentials.shared_records
        self._thread = threading.Thread(target=self._run, name="membership", daemon=True)
        self._ready: Future[None] = Future()
        self._main: asyncio.AbstractEventLoop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop = asyncio.Event()
        self._driver: SwimDriver
        self._heartbeat = LoopHeartbeat()

    async def start(self) -> None:
        """Return once the sockets listen. Raises CannotBind, BadAddress, MetaTooLarge; call `stop` after these too."""
        self._main = asyncio.get_running_loop()
        self._thread.start()
        await asyncio.wrap_future(self._ready)

    async def stop(self) -> None:
        """Stop without telling the others. They treat this as a crash unless `leave_mesh` came before."""
        self._post_to_loop(self._stop.set)
        if self._thread.ident is not None:
            await asyncio.to_thread(self._thread.join)

    async def leave_mesh(self, within: float) -> bool:
        """Tell the others that this node leaves on purpose. Returns whether they were told within `within` seconds."""
        self._post_to_loop(self._driver.handle_event, Leave())
        return await asyncio.to_thread(self._driver.left.wait, within)

    @property
    def alive(self) -> bool:
        """Whether the thread runs. If it does not, this node must stop."""
        return self._thread.is_alive()

    @property
    def address(self) -> str:
        """The address of the control plane that others dial."""
        return self._driver.address

    @property
    def join_address(self) -> str:
        """The address of the join socket that others dial, for tokens and mDNS."""
        return self._driver.join_address

    @property
    def last_heard_at(self) -> float:
        """When the last message from another member arrived (`read_boottime`)."""
        return self._driver.last_heard_at

    @property
    def refused(self) -> int:
        """Number of messages from nodes that are not on the roster, and of rejected hellos."""
        return self._driver.refused

    @property
    def failures(self) -> dict[str, str]:
        """Join address -> why the last attempt there failed, for people."""
        return dict(self._driver.join_attempts.failures)

    @property
    def admitted_by(self) -> str:
        """The join address of the member that last admitted this node, or ""."""
        return self._driver.join_attempts.admitted_by

    @property
    def admission(self) -> Admission | None:
        """The latest admission of this node by a member on another host."""
        return self._driver.join_attempts.admission

    @property
    def welcomed_at(self) -> dict[NodeId, float]:
        """When each running node last asked this one to let it join, and was admitted (`read_boottime`)."""
        return self._driver.welcomed_at

    @property
    def refusing_members(self) -> list[str]:
        """Names of the members that refused this node's key when last dialled."""
        entries = map(self._credentials.roster.get_entry, sorted(self._driver.refusing))
        return [entry.name or entry.id for entry in entries if entry is not None]

    def list_alternate_addresses(self) -> list[str]:
        """Return the addresses of the join socket on this host's other interfaces."""
        return self._driver.list_alternate_addresses()

    def get_members(self) -> dict[NodeId, Member]:
        """Return all known members, including this node and those that are dead or have left."""
        return dict(self._driver.members)

    def set_meta(self, meta: Meta) -> None:
        """Publish new facts about this node. Fills in `meta.join`. Raises MetaTooLarge."""
        meta = msgspec.structs.replace(meta, join=self.join_address)
        encode_meta(meta)
        self._post_to_loop(self._driver.handle_event, SetMeta(meta))

    def record_heartbeat(self, *, keeps_slots: bool = False) -> bool:
        """Report that the main loop runs. `keeps_slots`: the next beat may take `LONG_HANG_TIMEOUT` seconds.

        Returns True if the membership thread has declared this node not ready since the last beat.
        Then call `set_meta` again.
        """
        return self._heartbeat.record_beat(read_boottime(), keeps_slots=keeps_slots)

    def propose_addresses(self, *addresses: str) -> None:
        """Try to join a node that may be at one of these addresses. Cheap for known addresses and recent attempts."""
        self._post_to_loop(self._driver.propose_addresses, addresses)

    def propose_untrusted_addresses(self, *addresses: str) -> None:
        """Propose addresses that anyone on the network may have made up. They never displace trusted ones."""
        self._post_to_loop(lambda: self._driver.propose_addresses(addresses, untrusted=True))

    async def run_enrollment(self, action: Callable[[Enrollment], Coroutine[Any, Any, T]]) -> T:
        """Run `action` with the `Enrollment` on the membership thread, and return its result."""
        assert self._loop is not None
        future = asyncio.run_coroutine_threadsafe(action(self._driver.enrollment), self._loop)
        return await asyncio.wrap_future(future)

    def retire_member(self, node: NodeId) -> None:
        """Tell all members that a dead member will not come back, so that it counts as having left. It may rejoin."""
        self._post_to_loop(self._driver.handle_event, Retire(node))

    def _post_to_loop(self, call: Callable[..., object], *arguments: object) -> None:
        """Run `call` on the membership loop. Calls after `stop` are dropped."""
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(call, *arguments)

    def _run(self) -> None:
        try:
            asyncio.run(self._run_driver())
        except Exception as error:
            if self._ready.done():
                log.critical("the membership thread failed", error=repr(error))
                raise
            self._ready.set_exception(error)

    async def _run_driver(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._driver = SwimDriver(self._context, self._credentials, self._settings, self._notify_main_loop)
        try:
            self._driver.start()
            self._ready.set_result(None)
            background = TaskSet()
            background.start(self._driver.run_autosave())
            background.start(self._watch_main_loop())
            background.start(self._driver.watch_for_clones())
            await self._stop.wait()
            background.cancel()
        finally:
            await self._driver.close()

    async def _watch_main_loop(self) -> None:
        """Declare this node not ready if its main loop hangs. This thread answers pings, so it would keep its slots."""
        while True:
            await asyncio.sleep(HEARTBEAT_CHECK_INTERVAL)
            if self._heartbeat.detect_hang(read_boottime()):
                log.error("the main loop hangs; the node gives up its slots")
                meta = self._driver.members[self._credentials.keys.id].meta
                hung = msgspec.structs.replace(meta, ready=False, reason="its main loop hangs")
                self._driver.handle_event(SetMeta(hung))

    def _notify_main_loop(self, effect: Changed | Conflict) -> None:
        with contextlib.suppress(RuntimeError):  # the main loop has ended
            if isinstance(effect, Changed):
                self._main.call_soon_threadsafe(self._on_change, effect.member, effect.before)
            else:
                self._main.call_soon_threadsafe(self._on_conflict, effect)
