"""Stops a node that must not continue, such as a clone, or a newcomer whose version does not fit the mesh."""

from pathlib import Path

from collect_node.platform.processes import stop_own_process
from gossip.effects import Conflict
from gossip.identity import Boot
from gossip.member import describe_incompatible_members
from node.base.address import get_host
from node.base.logs import get_logger
from node.core.machine import Core
from node.mesh.membership.clone_guard import CloneGuard
from node.mesh.membership.clones import ORIGINAL_FILE, describe_clone, save_addresses
from node.security.keys import BadKey, increment_boot

log = get_logger(__name__)


class StopConditions:
    """Stops the node if it must not continue. `failure`: the reason."""

    def __init__(self, core: Core, data_dir: Path, guard: CloneGuard | None = None) -> None:
        self._core = core
        self._data_dir = data_dir
        self._guard = guard
        self.failure: str | None = None

    def should_stop(self, *, joining: bool) -> bool:
        """Check whether this node must stop. `joining`: if two nodes have no common protocol, the newcomer stops."""
        guard = self._guard
        if guard and guard.original:
            save_addresses(self._data_dir / ORIGINAL_FILE, [guard.original])
            self._stop_node(describe_clone(self._data_dir, "another node", get_host(guard.original)))
        elif guard and guard.superseded_by:
            self._on_boot_reused(Boot(guard.superseded_by))
        elif self._core.replicator.boot_reused:
            self._on_boot_reused(self._core.boot)
        elif joining:
            others = sorted(self._core.ownership.get_live_nodes() - {self._core.me})
            if incompatible := describe_incompatible_members(
                self._core.ownership.members[node].meta for node in others
            ):
                self._stop_node(
                    f"no common protocol with the mesh: {incompatible[0]}; first use a version that speaks both, "
                    "because a mesh is upgraded one release at a time"
                )
        return self.failure is not None

    def handle_conflict(self, conflict: Conflict) -> None:
        """Handle a node key that is, or was, used by two processes."""
        if conflict.id == self._core.me and conflict.boot > self._core.boot:
            self._on_boot_reused(conflict.boot)
        else:
            log.error("one node key is used twice; each node needs its own data directory", conflict=repr(conflict))

    def _on_boot_reused(self, used: Boot) -> None:
        """Stop before anything more is written under a boot number that was already used."""
        if self.failure is not None:
            return
        try:
            increment_boot(self._data_dir, used)  # so that the next start uses a higher number
        except (OSError, BadKey) as error:
            log.error("cannot save the boot; the next start needs a correct clock", error=str(error))
        self._stop_node(
            f"the mesh knows a later life of this node (boot {used}): its data directory was restored from a "
            "backup while its clock is behind, or it is a copy of a running node's. This node has stopped. After a "
            "restore, correct the clock and start it again. Give a copy an empty --data-dir, and --join or --key-file"
        )

    def _stop_node(self, reason: str) -> None:
        if self.failure is None:
            self.failure = reason
            log.critical(reason)
            stop_own_process()
