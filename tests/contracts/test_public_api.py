"""The public API for plugins is what its reference says."""

import pkgutil
import types

import collect_node.plugin


def test_the_package_has_no_other_public_names_than_those_that_it_exports() -> None:
    members = vars(collect_node.plugin).items()
    public = {name for name, value in members if name[0] != "_" and not isinstance(value, types.ModuleType)}
    assert public == set(collect_node.plugin.__all__)
    assert {module.name for module in pkgutil.iter_modules(collect_node.plugin.__path__)} == {"table_suite", "testing"}
