"""The errors that version 3.0.0 has stored as texts get their faults, and the warnings of 3.1.0 their notices."""

import msgspec
import pytest

from collect_node._plugin.changes import TableState
from collect_node._plugin.faults import CHANGES_LOST, FULL_REFRESH, OTHER_WRITER, REPLACE_SINK, Fault
from collect_node._plugin.notices import (
    ADDED_COLUMN,
    ARRAY_BOUNDS,
    REWIND,
    ROWS_DIFFER,
    ROWS_NOT_COMPARED,
    ROWS_REPAIRED,
    SCHEMA_CHANGE,
    Notice,
)
from collect_node._plugin.old_texts import convert_old_error
from node.services.alerts.symptoms import _list_findings
from sharding.ownership import NO_TOKEN
from state.facts import EndedShard, RunFact, ShardProgress, StreamPlan, Totals


def test_an_error_of_version_3_still_makes_a_takeover_ask() -> None:
    text = (
        "sink sql: it was written by another task with the same name: `collect copy`, a task of another mesh, or one "
        "that was deleted. To take it over and replace its records, run `collect run shop --full-refresh`"
    )
    expected = Fault(side="sink", plugin="sql", cause=OTHER_WRITER, remedies=(FULL_REFRESH, REPLACE_SINK))
    assert convert_old_error(text) == expected

    old_forms: dict[type, dict[str, object]] = {
        RunFact: {"token": NO_TOKEN, "state": "failed", "scheduled_ms": 0, "started_ms": 0, "error": text},
        ShardProgress: {"token": NO_TOKEN, "state": "pending", "error": text},
        EndedShard: {"key": "0", "token": NO_TOKEN, "state": "failed", "error": text},
        StreamPlan: {"name": "a", "error": text},
        TableState: {"status": "stopped", "reason": text},
    }
    for form, fields in old_forms.items():
        stored = form(**fields)
        msgspec.structs.force_setattr(stored, "fault", None)
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(stored), type=form).fault == expected


def test_a_text_of_this_version_is_not_searched_for_old_phrases() -> None:
    sent = Totals(warnings=("the source went back: no; to dismiss this, do nothing; really",), notices={})
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=Totals).add(Totals()).notices == {}


OLD_REWIND = "the source went back in a: its highest value is below the cursor; to dismiss this, set it"
OLD_TOTALS = [
    *(0, 0, 0, 0, 0, {}, {}),
    {"a at berlin: rows differ from the source": (3, "", False), "a.x: a time was cut": (1, "", False)},
    ("a: table a_copy: column x was added as text", "table b is loaded again"),
    (f"{OLD_REWIND}; to copy all rows again, run it", "it was not read from one snapshot"),
    *(None, None, None),
]
"""The array that version 3.1.0 stores as `Totals`."""


def test_the_texts_of_version_3_1_get_their_notices_when_they_are_decoded() -> None:
    decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(OLD_TOTALS), type=Totals)
    assert list((decoded.notices or {}).values()) == [
        Notice(ADDED_COLUMN, "a_copy:", "x"),
        Notice(SCHEMA_CHANGE, "b"),
        Notice(REWIND, "a", summary=OLD_REWIND),
        Notice(ROWS_DIFFER, "a at berlin"),
    ]


def test_the_fields_of_version_3_1_keep_their_places() -> None:
    totals = msgspec.convert(OLD_TOTALS, Totals)
    sent = msgspec.msgpack.decode(msgspec.msgpack.encode(totals))
    assert sent[: len(OLD_TOTALS)] == msgspec.msgpack.decode(msgspec.msgpack.encode(OLD_TOTALS))
    assert _list_findings(totals) == [(Notice(ROWS_DIFFER, "a at berlin"), 3)]


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (
            "sink sql: it was written by a later version of this task",
            Fault(side="sink", plugin="sql", cause=OTHER_WRITER),
        ),
        (
            "source mysql-changes: changes may be lost; accept the gap and delete its older records",
            Fault(side="source", plugin="mysql-changes", cause=CHANGES_LOST, remedies=(REPLACE_SINK,)),
        ),
    ],
)
def test_a_stopped_table_of_version_3_0_gets_its_cause(text, fault):
    assert msgspec.convert({"status": "stopped", "reason": text}, TableState).fault == fault


@pytest.mark.parametrize(
    ("text", "notice"),
    [
        ("a: rows were repaired", Notice(ROWS_REPAIRED, "a")),
        ("a: a comparison is incomplete", Notice(ROWS_NOT_COMPARED, "a")),
        ("s.a.x: an array that does not start at index 1 lost its bounds", Notice(ARRAY_BOUNDS, "s.a", "x")),
    ],
)
def test_a_changed_value_of_version_3_1_gets_its_notice(text, notice):
    stored = [0, 0, 0, 0, 0, {}, {}, {text: (1, "", False)}, (), (), None, None, None]
    assert msgspec.convert(stored, Totals).notices == {text: notice}
