"""Brings each change of a secret to all nodes, including those that join or return later.

A change is a new version in the catalog, which all members share. The value goes to the live nodes at once. Any other
node learns of the version from the catalog, and fetches the value from a peer. It deletes its old value even if no peer
has the new one. Values travel only in the encrypted calls between nodes.

Each node notes in `secrets/.versions/NAME` which version it has applied, and a hash of the value. It passes on only a
value that matches this receipt. So a secret from the environment, or from a file that the operator wrote,
stays on its node.

Of two concurrent changes, the catalog keeps the later one. If that brings back a deleted secret, the deletion is
repeated; see `history`. A node that held the value which has lost reports it, because only that node can tell whether
both values were equal.
"""

import asyncio
import contextlib
import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from collect_node.platform.files import path_exists
from collect_node.platform.paths import find_case_twin
from collect_node.plugin import Retryable
from collect_node.schema.access import SecretChange
from collect_node.schema.connections import ALL_NODES, ConnectionInfo
from gossip.identity import NodeId
from node.base.calls import Call, ChangeAuthor, RecordAuditEntry, RecordLostSecret, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.config.setting import TENANT_EPOCHS, TENANTS
from node.execution.host.plugin_calls import ReplaceSecret
from node.execution.host.secrets import UNSHARED_FOLDER, is_valid_secret_name
from node.runtime.calls import NoAnswer
from node.security.secret_catalog import SecretCatalog, SecretVersion
from node.service import ServiceHost
from node.services.secrets.history import SecretEdit, SecretHeads, SecretHistory
from node.spec.connections import Connection
from node.spec.tenant_grants import DEFAULT, owns_secret, parse_secret_owner
from state.storage.cipher import Undecryptable
from state.storage.durable import replace_file

log = get_logger(__name__)

TIMEOUT = 5.0
"""Seconds that a node has to write a secret to its disk."""
SYNC_INTERVAL = 0.5
"""Seconds between two comparisons with the catalog."""
RETRY_INTERVAL = 30.0
"""Seconds after which a node tries again to write a secret that it could not write."""
DEFAULT_MAX_SECRETS = 5000
"""The quota `max_secrets` of a tenant that has none. Every node sends all others the names and hosts of its secrets."""
MIN_NAMES_PER_TENANT = 2000
"""A tenant may ever use so many names for secrets and connections, and twice its quota of secrets on top. The catalog
keeps deleted ones too."""


class StoreSecret(Call[bool], name="secret-store"):
    """Any node -> the nodes that may store it: write a secret to disk. The answer is True."""

    name: str
    value: str
    hosts: list[str] | None
    version: SecretVersion
    edit: SecretEdit | None = None


class DeleteSecret(Call[bool], name="secret-delete"):
    """Any node -> all other nodes: delete a secret. The answer is whether the node had it."""

    name: str
    version: SecretVersion
    edit: SecretEdit | None = None


class SecretValue(msgspec.Struct, frozen=True):
    value: str
    hosts: list[str] | None = None

    @property
    def digest(self) -> bytes:
        return hashlib.blake2b(msgspec.msgpack.encode((self.value.rstrip("\r\n"), self.hosts))).digest()


class FetchSecret(Call[SecretValue | None], name="secret-fetch"):
    """A node that has missed a version -> a node that has the secret. The answer is None if it has another version."""

    version: SecretVersion


class ReplaceVariable(Call[bool], name="secret-replace-variable"):
    """Any node -> all nodes: if the environment sets this secret, use the value that a connector has rotated."""

    name: str
    value: str


class _Receipt(msgspec.Struct, frozen=True, array_like=True):
    """The version that this node has applied last. `digest`: the digest of the value, if the node has stored one."""

    version: SecretVersion
    digest: bytes = b""


class SecretDistribution:
    def __init__(self, host: ServiceHost) -> None:
        assert host.secrets.folder is not None
        self._host = host
        self._folder = host.secrets.folder
        self.catalog = host.health.secret_catalog = host.get_shared_records(SecretCatalog)
        self._history = host.get_shared_records(SecretHistory)
        self._received: dict[str, SecretHeads] = {}
        """The edits that have come with a value. The user's next request may overtake their broadcast."""
        self._conflicts: list[RecordLostSecret] = []
        """The conflicts between secrets that this node has found, and has yet to report."""
        self._receipts: dict[str, _Receipt] = {}
        for path in (self._folder / ".versions").glob("*"):
            with contextlib.suppress(OSError, Undecryptable, msgspec.MsgspecError):  # the version is applied again
                data = host.secrets.cipher.decrypt(path.read_bytes())
                receipt = msgspec.msgpack.decode(data, type=_Receipt)
                self._receipts[receipt.version.name] = receipt
                if host.config.encryption.key:  # as the values are, in case the key has changed
                    self._save_receipt(receipt)

    # ---- making a change

    def get_limit(self, name: str) -> tuple[str, ...]:
        """Return the only nodes that may store a secret, or () for all."""
        known = self.catalog.get(name.encode())
        return () if known is None else known.nodes

    def choose_nodes(self, name: str, wanted: Sequence[str]) -> tuple[str, ...]:
        """Return the limit for a new value, by default that of the old one. Raises Refused if no such node is alive."""
        nodes = () if ALL_NODES in wanted else tuple(sorted(set(wanted))) or self.get_limit(name)
        if nodes and set(nodes).isdisjoint(live := self._list_live_nodes().values()):
            raise build_refusal(
                422,
                "no-node",
                f"none of these nodes is alive: {', '.join(nodes)}; the live nodes are {', '.join(sorted(live))}",
            )
        return nodes

    def _list_live_nodes(self) -> dict[NodeId, str]:
        ownership = self._host.core.ownership
        return {node: ownership.members[node].meta.name for node in ownership.get_live_nodes()}

    def get_max_secrets(self, tenant: str) -> int:
        policy = self._host.quotas.get_policy(tenant)
        return DEFAULT_MAX_SECRETS if policy is None or policy.max_secrets is None else policy.max_secrets

    def require_room(self, tenant: str | None, name: str) -> None:
        """Raise Refused if the token of a tenant would add one name too many to the catalog."""
        if tenant is None or self.catalog.get(name.encode()) is not None:
            return
        epoch = self._host.settings.get_tenant_epoch(tenant)
        names = (version.name for version in self.catalog.list_versions() if version.tenant_epoch >= epoch)
        limit = MIN_NAMES_PER_TENANT + 2 * self.get_max_secrets(tenant)
        if sum(parse_secret_owner(known) == tenant for known in names) >= limit:
            raise build_refusal(
                403,
                "too-many-secrets",
                f"a tenant may use {limit:,} names for secrets and connections: reuse a deleted one",
            )

    async def publish_change(
        self,
        name: str,
        value: SecretValue | None,
        nodes: tuple[str, ...] = (),
        info: ConnectionInfo | None = None,
        *,
        who: str,
    ) -> SecretChange:
        """Store a value on these nodes or on all, or with None delete it. `who`: the author of the change."""
        host = self._host
        known = self.catalog.get(name.encode())
        heads = self._get_heads(name)
        last_ms = max([known.at_ms if known else 0, *(edit.at_ms for edit in heads.edits)])
        version = SecretVersion(
            name=name,
            at_ms=max(read_wall_ms(), last_ms + 1),
            node=host.core.me,
            deleted=value is None,
            nodes=nodes,
            connection=info,
            tenant_epoch=host.settings.get_tenant_epoch(parse_secret_owner(name)),
        )

        edit = heads.draft_edit(version, known, who)

        change = SecretChange(name=name, nodes=[], failed={})
        live = self._list_live_nodes()
        await asyncio.gather(*(self._send_change(node, live[node], version, edit, value, change) for node in live))
        change.nodes.sort()

        if change.nodes or (value is None and known is not None):
            await self._share_versions([version], [SecretHeads(name, (edit,))])
            change.pending = sorted(
                node for node in host.list_dead_nodes() if value is None or version.belongs_on(node)
            )
            if change.pending or change.failed or host.core.map_stopped_regions():  # else all have confirmed it
                change.warnings = await host.list_change_warnings()
        return change

    def _get_heads(self, name: str) -> SecretHeads:
        shared = self._history.get(name.encode()) or SecretHeads(name)
        if name not in self._received:
            return shared
        heads = shared.merge(self._received[name])
        if heads == shared:  # the broadcast has arrived
            del self._received[name]
        return heads

    async def _share_versions(self, versions: Sequence[SecretVersion], heads: Sequence[SecretHeads]) -> None:
        """Share the history first, so that no node applies a version before it can judge it. Raises Refused."""
        with contextlib.suppress(Refused):  # the members have it, and the catalog fails in the same way
            await self._host.share_records(self._history, *heads)
        await self._host.share_records(self.catalog, *versions)

    async def _send_change(
        self,
        node: NodeId,
        label: str,
        version: SecretVersion,
        edit: SecretEdit,
        value: SecretValue | None,
        change: SecretChange,
    ) -> None:
        """Have one node apply a version, and note the outcome in `change`."""
        try:
            call: Call[bool] = DeleteSecret(version.name, version, edit)
            stores = version.belongs_on(label)
            if stores and value is not None:
                call = StoreSecret(version.name, value.value, value.hosts, version, edit)
            if await self._host.rpc.call_node(node, call, timeout=TIMEOUT) and (stores or version.deleted):
                change.nodes.append(label)
        except (NoAnswer, Refused) as error:
            change.failed[label] = str(error)

    @handles
    async def _replace_secret(self, call: ReplaceSecret) -> None:
        """Store a rotated value. If this fails with another status than 403, the job keeps the value on this host."""
        self._check_replaceable(call.name)
        await self._share_replacement(call)

    async def _share_replacement(self, call: ReplaceSecret) -> None:
        host = self._host
        name = call.name
        who = f"task {call.task}" if call.task else "a trial or a copy"
        if host.secrets.find_env_variable(name) is not None:
            outcomes = await host.collect_outcomes(ReplaceVariable(name, call.value), within=TIMEOUT)
            stored = [node for node, outcome in outcomes if outcome is True]
        else:
            limit = self.get_limit(name)
            if self.catalog.get(name.encode()) is None:  # the operator has put its file on some nodes
                holders = (info.name for info in host.node_info.values() if name in info.secrets)
                limit = tuple(sorted({host.config.node.name, *holders}))
            hosts = host.secrets.read_hosts(name)
            value = SecretValue(call.value, None if hosts is None else list(hosts))
            stored = (await self.publish_change(name, value, limit, who=who)).nodes
        if host.config.node.name not in stored:
            raise build_refusal(507, "not-durable", f"the secret {name} was not stored")
        log.info("a connector has replaced a secret", secret=name, task=call.task, nodes=stored)
        await host.rpc.call_local(RecordAuditEntry(who, "replace_secret", f"/v1/secrets/{name}"))

    def _check_replaceable(self, name: str) -> None:
        """Refuse what an admin has reserved. The author of a task chooses which secret its connector replaces."""
        tenants = self._host.settings.get_all_values(TENANTS).keys() - {DEFAULT}
        if owner := next((tenant for tenant in tenants if owns_secret(tenant, name)), None):
            raise build_refusal(403, "forbidden", f"the secret {name} belongs to the tenant {owner}")
        if not is_valid_secret_name(name) or self._host.secrets.read_hosts(name) is not None:
            raise build_refusal(403, "forbidden", f"the secret {name} is bound to hosts")

    @handles
    async def _replace_variable(self, call: ReplaceVariable) -> bool:
        if self._host.secrets.find_env_variable(call.name) is None:
            return False
        try:
            self._host.secrets.replace_value(call.name, call.value)
        except OSError as error:
            raise build_refusal(507, "not-durable", f"it cannot write to its disk: {error.strerror}") from None
        return True

    async def _share_replaced_values(self) -> None:
        """Pass on the values that a connector has rotated on this host without the node, as in `collect try`."""
        for marker in (self._folder / UNSHARED_FOLDER).glob("[!.]*"):
            with contextlib.suppress(Refused, Retryable, OSError):
                known = self.catalog.get(marker.name.encode())
                if known is not None and known.at_ms < marker.stat().st_mtime * 1000:
                    await self._share_replacement(ReplaceSecret(marker.name, self._host.secrets.get(marker.name), ""))
                marker.unlink()

    # ---- applying a change

    @handles
    async def _store_here(self, call: StoreSecret) -> bool:
        self._apply_change(call.name, call.version, SecretValue(call.value, call.hosts), call.edit)
        return True

    @handles
    async def _delete_here(self, call: DeleteSecret) -> bool:
        existed = call.name in self._host.secrets.list_names()
        if existed or not call.version.deleted:
            self._apply_change(call.name, call.version, None, call.edit)
        elif self.catalog.get(call.name.encode()) is not None:  # only other nodes have stored it
            self._note_edit(call.name, call.edit)
        return existed

    def _note_edit(self, name: str, edit: SecretEdit | None) -> None:
        if edit is not None:
            self._received[name] = self._get_heads(name).merge(SecretHeads(name, (edit,)))

    def _is_applied(self, version: SecretVersion) -> bool:
        receipt = self._receipts.get(version.name)
        return receipt is not None and receipt.version.stamp >= version.stamp

    def _apply_change(
        self, name: str, version: SecretVersion | None, value: SecretValue | None, edit: SecretEdit | None = None
    ) -> None:
        """Store or delete the value, unless a newer one is here. Without a version, the receipt stays as it is."""
        if version is not None and self._is_applied(version):
            return
        before = self._receipts.get(name)
        with self._guard_change(name, is_stored=value is not None):
            if value is None:
                self._host.secrets.delete(name)
            else:
                self._host.secrets.put(name, value.value, value.hosts)
            if version is not None:
                self._save_receipt(_Receipt(version, value.digest if value else b""))

        self._note_edit(name, edit)
        if version is not None and before is not None:
            self._check_for_conflict(before, version, value)
        if value is None:
            log.info("a secret was deleted", secret=name)
        else:
            log.info("a secret was stored", secret=name, hosts=value.hosts)

    def _check_for_conflict(self, before: _Receipt, version: SecretVersion, value: SecretValue | None) -> None:
        """Note a conflict if a version has replaced another value here, of which its author did not know."""
        heads = self._get_heads(version.name)
        lost = heads.find_edit(before.version)
        kept = heads.find_winner(version)
        if lost is None or kept is None or not before.digest or _is_equal_change(before, version, value):
            return
        action = "deleted it" if kept.deleted else "stored another value"
        authors = [ChangeAuthor(edit.who, edit.node, edit.at_ms) for edit in (lost, kept)]
        self._conflicts.append(RecordLostSecret(version.name, authors[0], authors[1], action))

    def _save_receipt(self, receipt: _Receipt) -> None:
        data = self._host.secrets.cipher.encrypt(msgspec.msgpack.encode(receipt))
        self._folder.mkdir(mode=0o700, exist_ok=True)
        # A deleted secret keeps its receipt. A file system that ignores case must not mistake it for another's.
        file_name = re.sub("[A-Z]", r"+\g<0>", receipt.version.name)
        replace_file(self._folder / ".versions" / file_name, data)
        self._receipts[receipt.version.name] = receipt
        if receipt.digest or receipt.version.deleted:
            self.catalog.applied[receipt.version.name] = receipt.version

    @contextlib.contextmanager
    def _guard_change(self, name: str, *, is_stored: bool) -> Iterator[None]:
        """Refuse a change that cannot last, and tell the other nodes of it before the caller gets its answer."""
        if (variable := self._host.secrets.find_env_variable(name)) is not None:
            raise build_refusal(409, "environment", f"the environment variable {variable} sets it there; change that")
        try:
            yield
        except OSError as error:
            self._host.health.broadcast_node_info()  # a part of the change may have been made
            raise build_refusal(507, "not-durable", f"it cannot write to its disk: {error.strerror}") from None
        self._host.health.broadcast_secret(name, is_stored=is_stored)

    # ---- deleted tenants

    def delete_orphaned_values(self, epochs: Mapping[str, int]) -> None:
        """Delete the values of deleted tenants on this node, including files that an operator has written."""
        for name in self._host.secrets.list_names():
            if not (epoch := epochs.get(parse_secret_owner(name))):
                continue
            receipt = self._receipts.get(name)
            with contextlib.suppress(OSError, Refused):  # the next round tries again
                if receipt is not None and receipt.digest:
                    is_orphaned = receipt.version.tenant_epoch < epoch
                else:
                    is_orphaned = (self._folder / name).stat().st_mtime * 1000 < epoch
                if is_orphaned:
                    self._apply_change(name, None, None)

    async def delete_orphaned_versions(self, epochs: Mapping[str, int]) -> None:
        """Mark the versions of deleted tenants as deleted. The next tenant's versions have later times, and stay."""
        deletions = []
        for version in self.catalog.list_versions():
            epoch = epochs.get(parse_secret_owner(version.name), 0)
            if version.deleted or version.tenant_epoch >= epoch:
                continue
            deletions.append(replace(version, at_ms=version.at_ms + 1, deleted=True, nodes=(), connection=None))
            if version.at_ms > epoch:  # its author did not know that the tenant was deleted
                self._note_lost_to_tenant_deletion(version, epoch)
        if deletions:
            await self._host.share_records(self.catalog, *deletions)

    def _note_lost_to_tenant_deletion(self, version: SecretVersion, epoch: int) -> None:
        edit = self._get_heads(version.name).find_edit(version)
        deletion = self._host.settings.current[TENANT_EPOCHS.prefix + parse_secret_owner(version.name)]
        lost = ChangeAuthor(edit.who if edit else "", version.node, version.at_ms)
        kept = ChangeAuthor(deletion.who, deletion.node, epoch - 1)  # before the epoch, so no later tenant sees it
        self._conflicts.append(RecordLostSecret(version.name, lost, kept, "deleted the tenant"))

    # ---- catching up

    async def sync_forever(self) -> None:
        unshared: list[SecretVersion] = []
        retry_at: dict[str, float] = {}
        while True:
            await self._share_replaced_values()
            await self._repeat_deletions()
            for version in self.catalog.list_versions():
                if self._is_applied(version) or read_boottime() < retry_at.get(version.name, 0):
                    continue
                if self._get_heads(version.name).is_overridden_by_deletion(version):  # it has only just arrived
                    continue
                try:
                    if self._host.secrets.find_env_variable(version.name) is None:
                        await self._catch_up(version)
                except (Refused, OSError) as error:
                    log.warning("a secret could not be updated", secret=version.name, error=str(error))
                    retry_at[version.name] = read_boottime() + RETRY_INTERVAL
            # The node that made a change may have stopped before it shared the version.
            before = unshared
            unshared = self._list_unshared_versions()
            if overdue := [version for version in unshared if version in before]:
                with contextlib.suppress(Refused):
                    await self._share_versions(overdue, [self._get_heads(version.name) for version in overdue])

            while self._conflicts:
                await self._host.rpc.call_local(self._conflicts.pop())
            await asyncio.sleep(SYNC_INTERVAL)

    async def _repeat_deletions(self) -> None:
        """Delete the secrets again that a concurrent change has brought back. All nodes derive the same version."""
        deletions = [
            replace(version, at_ms=version.at_ms + 1, deleted=True, nodes=())
            for version in self.catalog.list_versions()
            if self._get_heads(version.name).is_overridden_by_deletion(version)
        ]
        if deletions:
            with contextlib.suppress(Refused):  # the members have them
                await self._host.share_records(self.catalog, *deletions)

    def _list_unshared_versions(self) -> list[SecretVersion]:
        applied = (receipt.version for receipt in self._receipts.values() if receipt.digest or receipt.version.deleted)
        return [
            version
            for version in applied
            if (known := self.catalog.get(version.key)) is None or known.stamp < version.stamp
        ]

    async def _catch_up(self, version: SecretVersion) -> None:
        name = version.name
        path = self._folder / version.name
        exists = path_exists(path) and not find_case_twin(path)
        if name not in self._receipts and exists and path.stat().st_mtime * 1000 > version.at_ms:
            self._save_receipt(_Receipt(version))  # the operator has written the file since
        elif not version.belongs_on(self._host.config.node.name):
            if path_exists(path):
                self._apply_change(name, version, None)
            else:
                self._save_receipt(_Receipt(version))
        elif (value := await self._fetch_value(version)) is not None:
            self._apply_change(name, version, value)
        elif path_exists(path) and not self._is_applied(version):
            self._apply_change(name, None, None)

    async def _fetch_value(self, version: SecretVersion) -> SecretValue | None:
        host = self._host
        for node in sorted(host.core.ownership.get_live_nodes() - {host.core.me}):
            if (info := host.node_info.get(node)) is not None and version.name in info.secrets:
                with contextlib.suppress(NoAnswer, Refused):
                    if value := await host.rpc.call_node(node, FetchSecret(version), timeout=TIMEOUT):
                        return value
        return None

    @handles
    async def _read_value(self, call: FetchSecret) -> SecretValue | None:
        name = call.version.name
        secrets = self._host.secrets
        if (receipt := self._receipts.get(name)) is not None and receipt.version.stamp == call.version.stamp:
            with contextlib.suppress(Retryable):
                hosts = secrets.read_hosts(name)
                value = SecretValue(secrets.read_value(name) or "", None if hosts is None else list(hosts))
                return value if value.digest == receipt.digest else None
        return None


def _is_equal_change(before: _Receipt, version: SecretVersion, value: SecretValue | None) -> bool:
    """Check whether a version stores the same value on the same nodes as the one in the receipt."""
    if value is None or version.nodes != before.version.nodes:
        return False
    if version.connection is None or before.version.connection is None:
        return value.digest == before.digest

    # A connection also records when it was moved to another database.
    try:
        connection = msgspec.json.decode(value.value, type=Connection)
    except msgspec.DecodeError:
        return False
    info = replace(connection.info, moved_ms=before.version.connection.moved_ms)
    return SecretValue(msgspec.json.encode(Connection(info, connection.spec)).decode()).digest == before.digest
