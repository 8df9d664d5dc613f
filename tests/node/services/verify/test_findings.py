"""What a verification says about logs, folders and replicas."""

from typing import Any

import pytest

from node.services.verify.findings import (
    SlotSubmissions,
    find_lost_submissions,
    find_unequal_slots,
    merge_heads,
    report_diverged_replicas,
    report_folder_problems,
    report_lagging_replicas,
    report_log_damage,
)

DAMAGED_RANGES = [(3, "/log/00000003.log", 40, 90), (4, "/log/00000004.log", 0, 16)]
DAMAGED_RECORDS = [
    (7, "w.1", 2, 3, 40, "checksum"),
    (7, "w.1", 3, 3, 60, "checksum"),
    (8, "w.1", 1, 4, 16, "checksum"),
]


def test_a_log_file_is_reported_with_its_own_damage_only() -> None:
    findings = report_log_damage("n", 3, DAMAGED_RANGES, DAMAGED_RECORDS, repair_result=None)
    assert [(f.offset, f.repaired, f.remedy) for f in findings] == [
        (offset, False, "collect cluster verify --repair") for offset in (40, 40, 60)
    ]


def test_a_damaged_file_that_stays_is_not_repaired() -> None:
    findings = report_log_damage("n", 3, DAMAGED_RANGES, DAMAGED_RECORDS, repair_result=False)
    assert [finding.repaired for finding in findings] == [False] * 3
    assert "repair again" in findings[0].remedy
    findings = report_log_damage("n", 3, DAMAGED_RANGES, DAMAGED_RECORDS, repair_result=True)
    assert [(finding.repaired, finding.remedy) for finding in findings] == [(True, "")] * 3


def make_task_info(**more: Any) -> Any:
    return {"id": "t", "mode": "full", "written": {"r1": 10}, "only": True, "gaps": [], "field": None, **more}


def make_folder_report(**more: Any) -> Any:
    return {"folder": "/out", "runs": {"r1": 10}, "problems": [], "repaired": False, **more}


def test_an_intact_folder_has_no_findings() -> None:
    assert report_folder_problems(make_task_info(), "n", make_folder_report()) == []
    assert (
        report_folder_problems(
            make_task_info(written={}), "n", make_folder_report(runs={}, problems=[("manifest", "m", "is missing")])
        )
        == []
    )


@pytest.mark.parametrize(("only", "kinds"), [(True, ["records"]), (False, [])])
def test_counts_are_compared_if_the_task_has_one_sink(only: bool, kinds: list[str]) -> None:
    findings = report_folder_problems(make_task_info(only=only), "n", make_folder_report(runs={"r1": 9}))
    assert [finding.kind for finding in findings] == kinds


def test_a_run_that_the_ledger_does_not_know_is_not_compared() -> None:
    assert report_folder_problems(make_task_info(), "n", make_folder_report(runs={"r1": 10, "older": 5})) == []


def test_a_missing_manifest_of_a_run_with_records_is_a_finding() -> None:
    (finding,) = report_folder_problems(
        make_task_info(), "n", make_folder_report(runs={}, problems=[("manifest", "_manifest.json", "is missing")])
    )
    assert (finding.kind, finding.file, finding.repaired) == ("manifest", "/out/_manifest.json", False)


def test_gaps_and_unknown_files_have_their_own_remedies() -> None:
    gaps = [[day, day + 1] for day in range(5)]
    stranger = ("part", "x.jsonl", "is in the folder and not in the manifest")
    part, gap = report_folder_problems(
        make_task_info(gaps=gaps, field="day"), "n", make_folder_report(problems=[stranger])
    )
    assert "not part of the result" in part.remedy
    assert gap.what == "has ended and lacks [0, 1), [1, 2), [2, 3) and 2 more of day"


A, B, C = (b"heads", b"one"), (b"heads", b"two"), (b"other", b"three")


def get_owners(_: int) -> list[str]:
    return ["a", "b", "c"]


def test_only_replicas_that_answered_are_compared() -> None:
    views = {"a": {1: A, 2: A, 3: A}, "b": {1: A, 2: B}, "z": {1: C}}
    assert find_unequal_slots(views, get_owners) == [
        2,
        3,
    ]  # c did not answer, z is no replica of 1, and b lacks all of 3


def test_a_replica_that_stays_behind_is_named_with_its_missing_envelopes() -> None:
    known = merge_heads([{"w.1": 4, "x.1": 2}, {"w.1": 7}])
    assert known == {"w.1": 7, "x.1": 2}
    now = {"a": {"w.1": 9, "x.1": 2}, "b": {"w.1": 4, "x.1": 3}, "c": {"w.1": 7}}
    findings = report_lagging_replicas(10, known, now)
    assert [(f.node, f.slot, f.what) for f in findings] == [
        ("b", "00a", "lacks envelopes 5 to 7 of w.1"),
        ("c", "00a", "lacks envelopes 1 to 2 of x.1"),
    ]


def test_replicas_with_different_heads_have_not_diverged() -> None:
    assert report_diverged_replicas(1, {"a": A, "b": C}) == []
    assert report_diverged_replicas(1, {"a": A, "b": A, "c": C}) == []


def test_replicas_that_differ_under_equal_heads_have_diverged() -> None:
    (finding,) = report_diverged_replicas(1, {"a": A, "b": B, "c": C})
    assert finding.kind == "content"
    assert "replicas differ under equal heads (a: 6f6e65, b: 74776f)" in finding.what


def test_an_archived_submission_that_a_replica_does_not_know_is_lost_there() -> None:
    rows: list[tuple[str, int | None]] = [("alive", 50), ("gone", 50), ("kept", None), ("over", 10)]
    views: dict[str, dict[int, SlotSubmissions]] = {
        "a": {1: (0, rows, []), 2: (0, [("x", 50)], [])},
        "b": {1: (20, [("other", 60)], ["alive"])},
        "z": {1: (0, [], [])},
    }
    assert find_lost_submissions(
        views, get_owners
    ) == {  # b may have let go of `over`, z is no replica, nobody holds 2 but a
        (1, "b", "gone"): "a",
        (1, "b", "kept"): "a",
        (1, "a", "other"): "b",
    }
