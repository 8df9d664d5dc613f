"""Regions that change tenants and role rules apart agree afterwards, and no right returns that nobody granted again.

The oracle knows which changes each author had seen. It uses neither the stamps nor the graph of the revisions.
"""

import itertools
import json
import random
from typing import Any, NamedTuple

import pytest

from node.config.setting import TENANTS
from node.security.revisions import find_effective_revisions
from node.security.setting_history import MAX_HISTORY, Revisions, find_merge_rule
from node.services.access.oidc import PROVIDER

TENANT = "tenants.sales"
OIDC = "access.oidc"
REGIONS = ("ap", "eu", "us")
RIGHTS = {TENANT: "networks", OIDC: "rules"}
SCALARS = {TENANT: ("weight", "tasks"), OIDC: ("issuer", "scope")}


def read_value(store: Revisions, key: str = TENANT, now: float = 0) -> Any:
    revision = find_effective_revisions(store.ordered, now).get(key)
    return json.loads(revision.edits[key].value) if revision else None


def write_value(store: Revisions, node: str, value: Any, key: str = TENANT, lasts: float | None = None) -> None:
    text = json.dumps(value, sort_keys=True, separators=(",", ":")).encode()
    store.merge_records([store.draft_revision({key: text}, node=node, who=node, now=1, lasts=lasts)], 0)


def copy_store(store: Revisions) -> Revisions:
    copy = Revisions()
    copy.merge_records(store.ordered, 0)
    return copy


def split_mesh(value: Any, key: str = TENANT) -> tuple[Revisions, Revisions]:
    store = Revisions()
    write_value(store, "a", value, key)
    return store, copy_store(store)


def join_mesh(first: Revisions, second: Revisions, key: str = TENANT) -> Any:
    """Let both sides merge by themselves. They must derive the same revisions."""
    sent = first.ordered
    first.merge_records(second.ordered, 0)
    second.merge_records(sent, 0)
    assert first.compute_digest(0) == second.compute_digest(0)
    return read_value(first, key)


class Change(NamedTuple):
    """What a user has done to a part: a right, a field, or "exists". `seen`: the changes that they knew."""

    number: int
    part: str
    value: Any
    seen: frozenset[int]


class RandomHistory:
    """Three regions change one key. Now and then one of them learns all that another knows."""

    def __init__(self, seed: int, key: str) -> None:
        self._rng = random.Random(seed)
        self._key = key
        self.stores = {region: Revisions() for region in REGIONS}
        self.changes: list[Change] = []
        self._seen = {region: frozenset[int]() for region in REGIONS}

        self._create("ap")
        self._pass_on("ap", "eu")
        self._pass_on("ap", "us")
        for _ in range(self._rng.randint(2, 14)):
            region, other = self._rng.sample(REGIONS, 2)
            if self._rng.random() < 0.25:
                self._pass_on(region, other)
            else:
                self._change(region)

    def _pass_on(self, sender: str, receiver: str) -> None:
        self.stores[receiver].merge_records(self.stores[sender].ordered, 0)
        self._seen[receiver] |= self._seen[sender]

    def _write(self, region: str, value: Any, parts: dict[str, Any]) -> None:
        write_value(self.stores[region], region, value, self._key)
        seen = self._seen[region]
        for part, new in parts.items():
            self._seen[region] |= {len(self.changes)}
            self.changes.append(Change(len(self.changes), part, new, seen))

    def _create(self, region: str) -> None:
        rights = self._rng.sample("wxyz", 2)
        self._write(region, {RIGHTS[self._key]: rights}, dict.fromkeys(["exists", *rights], True))

    def _change(self, region: str) -> None:
        rng = self._rng
        value = read_value(self.stores[region], self._key)
        field = RIGHTS[self._key]
        if value is None:
            self._create(region)
        elif rng.random() < 0.1:
            self._write(region, None, {"exists": False})
        elif rng.random() < 0.4:
            name, number = rng.choice(SCALARS[self._key]), len(self.changes)
            self._write(region, value | {name: number}, {name: number})
        else:
            right = rng.choice("wxyz")
            rights = sorted(set(value.get(field, ())) ^ {right})
            if rights or self._key == TENANT:
                self._write(region, value | {field: rights}, {right: right in rights})

    def list_last_changes(self, part: str) -> list[Change]:
        """List the changes of a part that no later change of it, and no deletion, has known of."""
        later = [change for change in self.changes if change.part == part or change[1:3] == ("exists", False)]
        own = [change for change in self.changes if change.part == part]
        return [change for change in own if not any(change.number in other.seen for other in later)]


def merge_in_order(history: RandomHistory, order: tuple[str, ...]) -> list[Revisions]:
    stores = [copy_store(history.stores[region]) for region in order]
    for sender, receiver in [(0, 1), (2, 0), (1, 2), (2, 0), (0, 1), (1, 2), (2, 0)]:
        stores[receiver].merge_records(stores[sender].ordered, 0)
    assert len({store.compute_digest(0) for store in stores}) == 1
    return stores


@pytest.mark.parametrize("key", [TENANT, OIDC])
@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 300), marks=pytest.mark.costly)], ids=str)
def test_three_regions_agree_in_every_order_and_no_right_returns(key: str, seeds: range) -> None:
    for seed in seeds:
        history = RandomHistory(seed, key)
        results = []
        for order in itertools.permutations(REGIONS):
            value = read_value(merge_in_order(history, order)[0], key)
            check_value(history, value, key)
            results.append(None if value is None else value | {RIGHTS[key]: sorted(value.get(RIGHTS[key], ()))})
        if key == TENANT:
            assert all(result == results[0] for result in results), seed


def check_value(history: RandomHistory, value: Any, key: str) -> None:
    deletions = {change.number for change in history.changes if change[1:3] == ("exists", False)}
    if value is not None and deletions:
        assert any(change.value and change.seen & deletions for change in history.list_last_changes("exists"))

    rights = (value or {}).get(RIGHTS[key], ())
    for right in rights:
        grants = [change for change in history.list_last_changes(right) if change.value]
        assert any(grant.seen & deletions or not deletions for grant in grants), f"{right} has returned"

    if key == TENANT and not deletions:  # then each part has the value of one of its last changes
        for part in (*"wxyz", *SCALARS[key]):
            found = value.get(part) if part in SCALARS[key] else part in rights
            assert found in ([change.value for change in history.list_last_changes(part)] or [None, False])


def test_the_rules_name_the_declared_settings() -> None:
    for setting in (TENANTS, PROVIDER):
        rule = find_merge_rule(setting.prefix)
        assert rule is not None
        assert set(rule.rights) <= set(setting.shape.__struct_fields__)


def test_changes_of_different_parts_are_no_conflict_and_those_of_one_part_are() -> None:
    eu, us = split_mesh({"networks": ["x", "y"], "tasks": 1})
    write_value(eu, "eu", {"networks": ["y"], "tasks": 2})
    write_value(us, "us", {"networks": ["x", "y", "z"], "tasks": 3, "weight": 5})
    assert join_mesh(eu, us) == {"networks": ["y", "z"], "tasks": 3, "weight": 5}
    assert [(each.lost.who, each.won.who, each.fields) for each in eu.conflicts] == [("eu", "us", ("tasks",))]
    assert eu.conflicts == us.conflicts


def test_an_edit_of_a_deleted_tenant_does_not_reach_its_successor() -> None:
    eu, us = split_mesh({"networks": ["x"]})
    write_value(eu, "eu", None)
    write_value(eu, "eu", {"weight": 2})
    for rights in ("xy", "xyz", "xz"):
        write_value(us, "us", {"networks": list(rights)})
    assert join_mesh(eu, us) == {"weight": 2}
    assert [conflict.won.edits[TENANT].value for conflict in eu.conflicts] == [b"null"]


def test_a_withdrawal_outlasts_a_long_partition() -> None:
    eu, us = split_mesh({"networks": ["x"]})
    write_value(eu, "eu", {})
    write_value(eu, "eu", {"tasks": 1})
    for number in range(MAX_HISTORY + 20):
        write_value(us, "us", {"networks": ["x"], "weight": number})
        write_value(eu, "eu", number, "busy")
    assert join_mesh(eu, us) == {"tasks": 1, "weight": MAX_HISTORY + 19}


def test_a_temporary_value_neither_hides_a_withdrawal_nor_becomes_permanent() -> None:
    eu, us = split_mesh({"networks": ["x"]})
    write_value(eu, "eu", {})
    write_value(us, "us", {"networks": ["x"], "tasks": 1})
    write_value(us, "us", {"networks": ["x", "y"], "tasks": 1}, lasts=60)
    assert join_mesh(eu, us) == {"tasks": 1}
    assert [conflict.lost.until_ms > 0 for conflict in eu.conflicts] == [True]


def test_revisions_that_arrive_one_by_one_in_any_order_give_the_same_value() -> None:
    eu, us = split_mesh({"networks": ["x"]})
    base = eu.ordered
    write_value(eu, "eu", {})
    write_value(eu, "eu", {"tasks": 1})
    write_value(us, "us", {"networks": ["x", "y"]})
    write_value(us, "us", {"networks": ["x", "y"], "weight": 2})
    for order in itertools.permutations([*eu.ordered[1:], *us.ordered[1:]]):
        store = Revisions()
        for revision in (*base, *order):
            store.merge_records([revision], 0)
        assert read_value(store) == {"networks": ["y"], "tasks": 1, "weight": 2}
        assert not store.conflicts


def test_an_upgrade_does_not_carry_out_a_deletion_that_had_lost() -> None:
    eu, us = split_mesh({"weight": 1})
    write_value(eu, "eu", None)
    write_value(us, "us", {"weight": 2})
    upgraded = Revisions()
    upgraded.merge_records([*eu.ordered, *us.ordered], 0)
    assert read_value(upgraded) == {"weight": 2}
    write_value(upgraded, "us", {"weight": 3})
    assert read_value(upgraded) == {"weight": 3}


def test_a_real_merge_beats_the_confirmation_of_a_new_node() -> None:
    eu, us = split_mesh({"networks": ["x"]})
    write_value(eu, "eu", {})
    write_value(us, "us", {"networks": ["x"], "weight": 2})
    newcomer = Revisions()
    newcomer.merge_records([*eu.ordered, *us.ordered], 0)
    join_mesh(eu, us)
    assert join_mesh(eu, newcomer) == {"weight": 2}


def test_the_provider_of_one_side_is_kept_without_the_withdrawn_rules() -> None:
    admins, staff = ({"claim": "groups", "value": name, "role": "admin"} for name in ("admins", "staff"))
    eu, us = split_mesh({"issuer": "a", "client_secret": "a", "rules": [admins, staff]}, OIDC)
    # The deletion of a tenant rewrites the rules with all their fields.
    write_value(eu, "eu", {"issuer": "a", "client_secret": "new", "rules": [admins | {"tenant": None}]}, OIDC)
    write_value(us, "us", {"issuer": "b", "client_secret": "a", "rules": [admins, staff]}, OIDC)
    assert join_mesh(eu, us, OIDC) == {"issuer": "b", "client_secret": "a", "rules": [admins]}
    assert [conflict.fields for conflict in eu.conflicts] == [("client_secret",)]
