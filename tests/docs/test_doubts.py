"""The page of doubts and gaps lists each one under its effect."""

import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from collect_node._plugin.outcomes import DISMISSIBLE
from collect_node.schema.spec import Expectations
from tests.docs.blocks import read_blocks

PAGE = Path(__file__).parents[2] / "docs" / "tasks" / "doubts.md"


@pytest.mark.parametrize("effect", ["doubt", "gap"])
def test_the_page_lists_each_name(effect: str) -> None:
    section = PAGE.read_text().partition(f"## The {effect}s\n")[2].partition("\n## ")[0]
    names = [name for name, notice in DISMISSIBLE.items() if notice.effect == effect]
    assert sorted(re.findall(r"^\| `([a-z-]+)` \|", section, re.MULTILINE)) == sorted(names)


def test_the_example_dismisses_known_names() -> None:
    (example,) = read_blocks(PAGE, "toml part")
    assert msgspec.convert(tomllib.loads(example)["expect"], Expectations).dismissed == [
        "missing-pages",
        "lost-messages",
    ]
