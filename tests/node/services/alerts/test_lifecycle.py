"""When alerts fire and resolve, how they are grouped, and when a message is due."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict, replace

from collect_node.schema.alerts import AlertDelivery, AlertExample, AlertGroup, AlertStatus, Silence
from node.error_summary import common_part
from node.services.alerts import lifecycle
from node.services.alerts.messages import summary
from node.services.alerts.store import AlertEntry
from node.services.alerts.symptoms import Symptom, grouped, merged

GROUP = AlertGroup(id="x", tenant="t", rule="failed", cause="no route")


def at(seconds: float) -> datetime:
    return datetime(2025, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)


def test_an_alert_waits_fires_resolves_and_begins_anew() -> None:
    pending = lifecycle.present(None, GROUP, now=at(0), wait=30)
    assert lifecycle.present(pending, GROUP, now=at(29), wait=30) is pending
    assert lifecycle.absent(pending, now=at(29), settled=False) is None
    firing = lifecycle.present(pending, GROUP, now=at(30), wait=30)
    assert lifecycle.absent(firing, now=at(40), settled=False) is firing
    over = lifecycle.absent(firing, now=at(99), settled=True)
    again = lifecycle.present(over, GROUP, now=at(100), wait=30)
    assert (firing.state, over and over.state, again.state, again.since) == (
        "firing",
        "resolved",
        "pending",
        at(100),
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
def test_when_the_next_message_is_due(alert: dict[str, Any], last: dict[str, Any], due_after: int | None) -> None:
    status = AlertStatus(**asdict(lifecycle.present(None, GROUP, now=at(0), wait=0)) | alert, summary="")
    sent = replace(AlertDelivery(since=at(0), state="firing", count=1, at=at(0), outcome="sent"), **last)
    times = (s for s in range(2000) if lifecycle.due(status, sent, now=at(s), interval=100, repeat=1000))
    assert next(times, None) == due_after


def failed(name: str, error: str) -> Symptom:
    return Symptom("t", "failed", common_part(error), AlertExample(name, error, name))


def test_one_cause_is_one_group_without_the_silenced_tasks() -> None:
    silences = [Silence(id="s", ends_at=at(0), by="me", tasks="old-*")]
    nodes = [
        [failed(name, f"GET https://shop.test/{name}: refused") for name in names] for names in (("a", "b"), ("old-c",))
    ]
    nodes.append([failed("d", "GET https://other.test/d: refused")])
    shop, _ = merged(group for node in nodes for group in grouped(node, silences)).values()
    assert summary(shop) == "2 tasks failed: GET https://shop.test…: refused"
    assert [example.name for example in shop.examples] == ["a", "b"]


def test_very_many_causes_share_an_alert() -> None:
    groups = grouped([failed("a", "x" * length) for length in range(1, 31)], ())
    found = lifecycle.limited(groups, {groups[20].id})
    assert groups[20].id in found
    assert sorted(group.count for group in found.values()) == [1] * 10 + [20]


SMALL = st.integers(0, 2)
ENTRIES = st.builds(
    AlertEntry, kind=st.just("k"), name=st.just("n"), revision=SMALL, kept_until=SMALL, value=st.binary()
)


@given(ENTRIES, ENTRIES, ENTRIES)
def test_copies_merge_in_any_order(a: AlertEntry, b: AlertEntry, c: AlertEntry) -> None:
    assert (a.joined(a), a.joined(b), a.joined(b).joined(c)) == (a, b.joined(a), a.joined(b.joined(c)))
