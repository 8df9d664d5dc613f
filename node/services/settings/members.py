"""Asks all members about the settings: which revision each applies, and whether each can use new values."""

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec

from collect_node.schema.cluster import NodeRevision
from gossip.member import State
from node.problems import invalid
from node.service import Host
from node.spec.problems import Problems


class SettingMembers:
    def __init__(self, host: Host) -> None:
        self.host = host

    async def revisions(self) -> list[NodeRevision]:
        ownership = self.host.core.ownership
        answers = await self.host.rpc.call_all(ownership.live(), "settings-revision", {})
        _, own = await self.revision_here({})
        found = []
        for member in ownership.members.values():
            if member.state is not State.LEFT:
                revision, digest = answers.get(member.id) or (None, None)
                found.append(NodeRevision(name=member.meta.name, revision=revision, in_step=digest == own))
        return sorted(found, key=lambda node: node.name)

    async def revision_here(self, _: dict[str, Any]) -> tuple[int, str]:
        """The revision, and a digest of the values that this node applies."""
        settings = self.host.settings
        settings.refresh()
        stamps = sorted(
            (key, each.stamp) for key, each in settings.current.items() if key not in settings.rejected
        )
        return settings.revision, hashlib.blake2b(msgspec.msgpack.encode(stamps), digest_size=8).hexdigest()

    async def check(self, changes: Mapping[str, Any]) -> None:
        """Raises Refused 422 if another live node cannot use a value. It may have another version, or other plugins."""
        core, problems = self.host.core, Problems()
        names = {node: core.ownership.members[node].meta.name for node in core.ownership.live() - {core.me}}
        answers = await self.host.rpc.call_all(
            names, "settings-check", {"json": msgspec.json.encode(changes)}
        )
        for node, mistakes in answers.items():
            for pointer, message in mistakes or ():
                problems.add(pointer, f"node {names[node]} says: {message}")
        if problems.items:
            raise invalid(problems.items, "the change")

    async def check_here(self, arguments: dict[str, Any]) -> list[tuple[str, str]]:
        settings, changes = self.host.settings, msgspec.json.decode(arguments["json"])
        known = {key: value for key, value in changes.items() if settings.setting_of(key)}
        return [(item.pointer, item.message) for item in settings.mistakes(known).items]
