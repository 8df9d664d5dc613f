"""The table of extras agrees with the package."""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement

from plugins.catalog.extras import EXTRAS


def test_each_extra_for_users_is_listed_with_its_modules() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    declared = {
        extra: {Requirement(text).name.replace("-", "_") for text in requirements} - {"collect_node"}
        for extra, requirements in project["optional-dependencies"].items()
        if extra not in ("all", "dev", "fuzz", "supply")
    }
    assert {extra: set(modules) for extra, modules in EXTRAS.items()} == declared
