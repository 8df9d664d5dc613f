"""When alerts fire and resolve, how they are grouped, and when a message is due."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict, replace

from collect_node.schema.alerts import AlertDelivery, AlertExample, AlertGroup, AlertStatus, Silence
from node.base.error_summary import normalize_error
from node.services.alerts import lifecycle
from node.services.alerts.messages import summarize_alert
from node.services.alerts.store import AlertEntry
from node.services.alerts.symptoms import Symptom, group_symptoms, merge_symptom_groups

GROUP = AlertGroup(id="x", tenant="t", rule="failed", cause="no route")


def make_time(seconds: float) -> datetime:
    return datetime(2025, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)


def test_an_alert_waits_fires_resolves_and_begins_anew() -> None:
    pending = lifecycle.update_active_alert(None, GROUP, now=make_time(0), wait=30)
    assert lifecycle.update_active_alert(pending, GROUP, now=make_time(29), wait=30) is pending
    assert lifecycle.update_absent_alert(pending, now=make_time(29), settled=False, complete=True) is None
    firing = lifecycle.update_active_alert(pending, GROUP, now=make_time(30), wait=30)
    assert lifecycle.update_absent_alert(firing, now=make_time(40), settled=False, complete=False) is firing
    resolving = lifecycle.update_absent_alert(firing, now=make_time(40), settled=False, complete=True)
    assert resolving == replace(firing, resolving=True)
    relapsed = lifecycle.update_active_alert(resolving, GROUP, now=make_time(50), wait=30)
    assert relapsed == replace(firing, updated_at=make_time(50))
    over = lifecycle.update_absent_alert(firing, now=make_time(99), settled=True, complete=True)
    again = lifecycle.update_active_alert(over, GROUP, now=make_time(100), wait=30)
    assert (firing.state, over and over.state, again.state, again.since) == (
        "firing",
        "resolved",
        "pending",
        make_time(100),
    )


@pytest.mark.parametrize(
    ("alert", "last", "due_after"),
    [
        ({}, {}, 1000),
        ({"count": 2}, {}, 100),
        ({"count": 2, "muted": 1}, {}, 1000),
        ({"silenced": True}, {"outcome": "sending"}, None),
        ({}, {"outcome": "sending"}, 0),
        ({}, {"outcome": "failed", "failures": 3}, 8),
        ({}, {"outcome": "failed", "failures": 5000}, 300),
        ({"state": "resolved"}, {}, 0),
        ({"state": "resolved"}, {"state": "resolved"}, None),
    ],
)
def test_the_next_message_is_due_by_state_and_last_delivery(
    alert: dict[str, Any], last: dict[str, Any], due_after: int | None
) -> None:
    status = AlertStatus(
        **asdict(lifecycle.update_active_alert(None, GROUP, now=make_time(0), wait=0)) | alert, summary=""
    )
    sent = replace(AlertDelivery(since=make_time(0), state="firing", count=1, at=make_time(0), outcome="sent"), **last)
    times = (
        s for s in range(2000) if lifecycle.is_message_due(status, sent, now=make_time(s), interval=100, repeat=1000)
    )
    assert next(times, None) == due_after


def make_failure_symptom(name: str, error: str) -> Symptom:
    return Symptom("t", "failed", normalize_error(error), AlertExample(name, error, name))


def test_one_cause_is_one_group_without_the_silenced_tasks() -> None:
    silences = [Silence(id="s", ends_at=make_time(0), by="me", tasks="old-*")]
    nodes = [
        [make_failure_symptom(name, f"GET https://shop.test/{name}: refused") for name in names]
        for names in (("a", "b"), ("old-c",))
    ]
    nodes.append([make_failure_symptom("d", "GET https://other.test/d: refused")])
    shop, _ = merge_symptom_groups(group for node in nodes for group in group_symptoms(node, silences)).values()
    assert summarize_alert(shop) == "2 tasks failed: GET https://shop.test/a: refused (and similar)"
    assert [example.name for example in shop.examples] == ["a", "b"]


def test_very_many_causes_share_an_alert() -> None:
    groups = group_symptoms([make_failure_symptom("a", "x" * length) for length in range(1, 31)], ())
    kept = lifecycle.limit_causes(groups, {groups[20].id})
    assert groups[20].id in kept
    assert sorted(group.count for group in kept.values()) == [1] * 10 + [20]


SMALL_INTEGERS = st.integers(0, 2)
ENTRIES = st.builds(
    AlertEntry,
    kind=st.just("k"),
    name=st.just("n"),
    revision=SMALL_INTEGERS,
    kept_until=SMALL_INTEGERS,
    value=st.binary(),
)


@pytest.mark.costly
@given(ENTRIES, ENTRIES, ENTRIES)
def test_copies_merge_in_any_order(a: AlertEntry, b: AlertEntry, c: AlertEntry) -> None:
    assert (a.merge(a), a.merge(b), a.merge(b).merge(c)) == (a, b.merge(a), a.merge(b.merge(c)))
