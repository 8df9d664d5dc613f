"""What a mesh refuses while a node of the previous release is a member. `make upgrade-test` uses real nodes."""

from pathlib import Path
from typing import Any

import pytest

from node.spec.problems import InvalidSpec
from tests.node.spec.steps import check_task
from tests.scenarios.new_features import NEW_FEATURES, OLD_FEATURES, PLAIN_TASK, URL_SECRET, NewFeature

KEYED = {"rate": 5, "rate_key": "shop"}
FUNCTION = "rows.py:read"
PROGRAMS = frozenset({f"{FUNCTION}#1"})


@pytest.mark.parametrize("feature", NEW_FEATURES, ids=lambda feature: feature.pointer)
def test_a_new_feature_needs_an_upgraded_mesh(feature: NewFeature) -> None:
    task = PLAIN_TASK | feature.settings
    check_task(task, programs=PROGRAMS, secrets=frozenset([URL_SECRET]))
    with pytest.raises(InvalidSpec) as refused:
        check_task(task, programs=PROGRAMS, secrets=frozenset([URL_SECRET]), outdated_nodes=["berlin"])
    assert [(item.pointer, item.remedy) for item in refused.value.items] == [(feature.pointer, "upgrade berlin")]


@pytest.mark.parametrize(
    "settings",
    [
        *OLD_FEATURES,
        {"source": {"plugin": "http", "url": "https://example.org/"}, "limits": KEYED},
        {"source": {"plugin": "python", "function": FUNCTION}, "limits": KEYED},
        {"source": {"plugin": "csv", "path": "https://example.org/a.csv", "encoding": "gbk"}},
        {"data_timezone": "Asia/Shanghai", "batch": "nightly", "schedule": "2020-01-01T00:00Z"},
    ],
)
def test_the_features_of_the_previous_release_need_no_upgrade(settings: dict[str, Any]) -> None:
    check_task(PLAIN_TASK | settings, programs=PROGRAMS, outdated_nodes=["berlin"])


@pytest.mark.parametrize("plugin", ["json", "jsonl"])
def test_an_unknown_encoding_is_refused(plugin: str, tmp_path: Path) -> None:
    (tmp_path / "cities.jsonl").write_text("{}")
    source = {"plugin": plugin, "path": "cities.jsonl", "encoding": "klingon"}
    with pytest.raises(InvalidSpec) as refused:
        check_task(PLAIN_TASK | {"source": source}, folders={"default": str(tmp_path)})
    assert [item.pointer for item in refused.value.items] == ["/source/encoding"]
