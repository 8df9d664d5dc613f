"""What a mesh refuses while a node of the previous release is a member. `make upgrade-test` uses real nodes."""

from typing import Any

import pytest

from node.spec.problems import InvalidSpec
from tests.node.spec.test_steps import check_task
from tests.scenarios.new_features import NEW_FEATURES, PLAIN_TASK, WORKBOOK, NewFeature, write_source_files


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    root = tmp_path_factory.mktemp("root")
    write_source_files(root)
    return {"default": str(root)}


@pytest.mark.parametrize("feature", NEW_FEATURES, ids=lambda feature: feature.pointer)
def test_a_new_feature_needs_an_upgraded_mesh(feature: NewFeature, folders: dict[str, str]) -> None:
    task = PLAIN_TASK | feature.settings
    check_task(task, folders=folders)
    with pytest.raises(InvalidSpec) as refused:
        check_task(task, folders=folders, outdated_nodes=["berlin"])
    assert [(item.pointer, item.remedy) for item in refused.value.items] == [(feature.pointer, "upgrade berlin")]


@pytest.mark.parametrize(
    "source",
    [
        WORKBOOK | {"header_row": {"Sales": 2}, "skip_footer": 1},
        {"plugin": "jsonl", "path": "cities.jsonl", "encoding": "UTF8"},
        {"plugin": "jsonl", "path": "cities.jsonl", "encoding": "utf-16"},
    ],
)
def test_the_earlier_values_of_an_option_need_no_upgrade(source: dict[str, Any], folders: dict[str, str]) -> None:
    check_task(PLAIN_TASK | {"source": source}, folders=folders, outdated_nodes=["berlin"])


@pytest.mark.parametrize("plugin", ["json", "jsonl"])
def test_an_unknown_encoding_is_refused(plugin: str, folders: dict[str, str]) -> None:
    source = {"plugin": plugin, "path": "cities.jsonl", "encoding": "klingon"}
    with pytest.raises(InvalidSpec) as refused:
        check_task(PLAIN_TASK | {"source": source}, folders=folders)
    assert [item.pointer for item in refused.value.items] == ["/source/encoding"]
