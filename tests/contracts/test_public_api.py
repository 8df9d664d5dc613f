"""The public API for plugins is what its reference says, and plugins that were written for 3.4.0 keep working."""

import importlib
import pkgutil
import subprocess
import sys
import types

import pytest

import collect_node.plugin
from collect_node._plugin.context import replace_internal
from collect_node.plugin import PluginContext
from collect_node.plugin.testing import make_context

OLD_IMPORTS = {
    "base": ["Source", "Sink"],
    "capabilities": ["Erasable"],
    "changes": ["ChangeContext"],
    "context": ["PluginContext", "Scope"],
    "copies": ["digest_rows", "Repair"],
    "data": ["SinkContent", "Bookmark"],
    "evolution": ["SchemaEvolution"],
    "exact_json": ["to_json"],
    "local_faults": ["may_be_local"],
    "options": ["check_url"],
    "ordering": ["to_sort_key"],
    "remedies": ["SetOption", "Rerun"],
    "runs": ["decide_publication"],
    "system": ["System"],
    "tables": ["check_added_values", "explain_kept_rows"],
    "values": ["to_json_value"],
}
"""What the documentation, the starter and the examples of version 3.4.0 imported from each module, or pointed to."""

OLD_CONTEXT_ATTRIBUTES = """
    options roots budget metrics clock log http network locks settings resources alert cache programs functions
    sent_code hides_values task_key expects_one_record discards_records needs_source_key known_fields run load_time
    isolated secrets max_download permit concurrency shared count_changed_values report_schema_change report_columns
    task_batch infers_times report_times report_writes refresh warn note is_run_reading replace_secret open_rotation
    scope site read_only has_sibling_streams connection_url password aws_keys aws_catalogs named_streams time_zones
    time_zone refresh_command
"""


def test_the_package_has_no_other_public_names_than_those_that_it_exports() -> None:
    members = vars(collect_node.plugin).items()
    public = {name for name, value in members if name[0] != "_" and not isinstance(value, types.ModuleType)}
    assert public == set(collect_node.plugin.__all__)
    assert {module.name for module in pkgutil.iter_modules(collect_node.plugin.__path__)} == {"table_suite", "testing"}


@pytest.mark.parametrize("module", OLD_IMPORTS)
def test_a_module_of_the_previous_version_is_the_same_as_its_successor(module: str) -> None:
    old = importlib.import_module(f"collect_node.plugin.{module}")
    assert old is importlib.import_module(f"collect_node._plugin.{module}")
    assert old.__name__ == f"collect_node._plugin.{module}"
    assert set(OLD_IMPORTS[module]) <= vars(old).keys()


@pytest.mark.costly
def test_each_form_of_an_old_import_works_in_a_new_process() -> None:
    code = """
from collect_node.plugin.exact_json import to_json
from collect_node.plugin import types
import collect_node.plugin.state_format
assert to_json is collect_node.plugin.to_json and types.Schema is collect_node.plugin.Schema
assert collect_node.plugin.state_format.require_state_format
"""
    subprocess.run([sys.executable, "-W", "error", "-c", code], check=True)


def test_a_misspelt_module_is_reported_under_the_name_that_the_author_wrote() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"No module named 'collect_node\.plugin\.tesing'"):
        importlib.import_module("collect_node.plugin.tesing")


def test_the_context_still_has_the_attributes_of_the_previous_version() -> None:
    context = replace_internal(make_context(None), site="berlin")
    assert [name for name in OLD_CONTEXT_ATTRIBUTES.split() if not hasattr(context, name)] == []
    assert context.site == "berlin"  # type: ignore[attr-defined]
    assert "site" not in PluginContext.__struct_fields__
    with pytest.raises(AttributeError, match="PluginContext has no attribute 'sight'"):
        _ = context.sight  # type: ignore[attr-defined]
