"""The API reference has every public name, describes each one completely, and its examples run."""

import inspect
import json
import os
import re
import runpy
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import griffe
import msgspec
import pyarrow.parquet as pq
import pytest

import collect_node.client.testing
from collect_node import AsyncClient, Client, copy, plugin, read
from collect_node.plugin import table_suite, testing
from collect_node.plugin.testing import FolderRoots, SinkTarget, check_sink, check_source, check_transform
from tests.docs.blocks import DOCS
from tests.docs.public_api import SERVICES, PublicApi, is_internal
from tests.node.running import RunningNode, module_node
from tests.support.waiting import HANG_TIMEOUT
from tests.tools.reference import ROOT

__all__ = ["module_node"]
PAGES = sorted((DOCS / "reference" / "api").glob("*.md"))
ENTRIES = [path for page in PAGES for path in re.findall(r"^::: (.*)", page.read_text(), re.MULTILINE)]
ORDERS = "id,total\n1,5\n2,20\n"


def load_package(*extensions: griffe.Extension) -> griffe.Module:
    package = griffe.load(
        "collect_node",
        search_paths=[ROOT],
        extensions=griffe.load_extensions(*extensions),
        docstring_parser="google",
        docstring_options={"returns_multiple_items": False},
    )
    assert isinstance(package, griffe.Module)
    return package


@pytest.fixture(scope="module")
def shown() -> list[Any]:
    """The entries of the reference and their members, as it shows them."""
    package = load_package(PublicApi())

    def iter_members(entry: Any) -> Iterator[Any]:
        yield entry
        if entry.name == "Client":  # its methods are shown under AsyncClient
            return
        members = entry.all_members if entry.name == "AsyncClient" else entry.members
        for name, member in members.items():
            if name == "__call__" or not name.startswith("_"):
                yield from iter_members(member)

    return [member for path in ENTRIES for member in iter_members(package[path.removeprefix("collect_node.")])]


def list_items(entry: Any, kind: str) -> list[Any]:
    """List the items of a section of a docstring, such as "parameters"."""
    return [item for section in entry.docstring.parsed if section.kind.value == kind for item in section.value]


def test_the_reference_has_exactly_the_exported_names() -> None:
    modules = (collect_node, collect_node.client.testing, plugin, testing, table_suite)
    exported = [f"{module.__name__}.{name}" for module in modules for name in module.__all__]
    assert sorted(path for path in ENTRIES if not path.startswith("collect_node.schema.")) == sorted(exported)


@pytest.mark.costly
def test_each_entry_begins_with_a_summary(shown: list[Any]) -> None:
    summaries = {entry.path: entry.docstring.value.partition("\n\n")[0] if entry.docstring else "" for entry in shown}
    assert [path for path, summary in summaries.items() if "\n" in summary or not summary.endswith(".")] == []


@pytest.mark.costly
def test_each_argument_and_result_is_described(shown: list[Any]) -> None:
    undescribed = []
    for entry in shown:
        # A stream is made only by `read`, and the exceptions of the client only by the client.
        is_only_received = entry.name == "ArrowStream" or entry.canonical_path.startswith("collect_node.client.errors")
        has_signature = entry.is_function or (entry.is_class and "__init__" in entry.members)
        if is_only_received or not has_signature:
            continue

        described = list_items(entry, "parameters") + list_items(entry, "attributes")
        names = {item.name.lstrip("*") for item in described} | {"self", "cls"}
        undescribed += [f"{entry.path}({each.name})" for each in entry.parameters if each.name not in names]

        has_result = entry.is_function and str(entry.returns) != "None"
        if has_result and not list_items(entry, "returns") + list_items(entry, "yields"):
            undescribed.append(f"the result of {entry.path}")
    assert undescribed == []


@pytest.mark.costly
def test_each_attribute_is_either_described_or_marked_as_internal() -> None:
    package = load_package()
    paths = [path.removeprefix("collect_node.") for path in ENTRIES] + [f"_plugin.context.{name}" for name in SERVICES]
    paths.remove("Client")  # its attributes are the wrapped methods of AsyncClient
    undecided = []
    for cls in (package[path] for path in paths if package[path].is_class):
        described = {
            item.name for each in (cls, *cls.mro()) if each.docstring for item in list_items(each, "attributes")
        }
        described |= {item.name for item in list_items(cls, "parameters")}
        for name, member in cls.attributes.items():
            is_field = not name.startswith("_") and "property" not in member.labels and name in cls.members
            is_inherited = name in dir(Exception) or any(name in base.members for base in cls.mro())
            if is_field and not is_inherited and name not in described and not is_internal(member):
                undecided.append(member.path)
    assert undecided == []


@pytest.mark.slow
def test_the_pages_show_nothing_internal(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--quiet", "--site-dir", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)
    source = "".join((tmp_path / "reference" / "api" / f"{page.stem}.html").read_text() for page in PAGES)
    assert 'id="collect_node.plugin.PluginContext.Locks.hold"' in source
    assert re.findall(r"\b_plugin\b|InternalContext|Internal\.|planned_bytes|list_selector_matches", source) == []


# ---- the examples


def read_example(documented: Any) -> str:
    (code,) = re.findall(r"```python\n(.*?) *```", inspect.getdoc(documented) or "", re.DOTALL)
    return textwrap.dedent(code)


def load_example(documented: Any) -> dict[str, Any]:
    """Execute the example of a docstring, and return the names that it defines."""
    names: dict[str, Any] = {"__name__": __name__}
    exec(read_example(documented), names)
    return names


def run_example(documented: Any, folder: Path, **variables: str) -> str:
    """Run the example of a docstring as a program in a folder that has orders.csv, and return its output."""
    (folder / "orders.csv").write_text(ORDERS)
    environ = {**os.environ, "HOME": str(folder), "XDG_STATE_HOME": str(folder), "PYTHONPATH": str(ROOT), **variables}
    command = [sys.executable, "-c", read_example(documented)]
    return subprocess.check_output(command, cwd=folder, env=environ, timeout=HANG_TIMEOUT, text=True).strip()


@pytest.mark.costly
def test_each_example_has_a_test_below(shown: list[Any]) -> None:
    assert {entry.name for entry in shown if "```" in entry.docstring.value} == {
        "RecordSource", "Source", "AppendSink", "Sink", "Transform", "PluginOptions", "Schema", "build_schema",
        "System", "Client", "AsyncClient", "copy", "read",
    }  # fmt: skip


async def test_the_example_of_record_source(tmp_path: Path) -> None:
    example = load_example(plugin.RecordSource)
    (tmp_path / "words.txt").write_text("one\ntwo\nthree\n")
    options = example["WordOptions"](path="words.txt")
    expected = [{"word": "one"}, {"word": "two"}, {"word": "three"}]
    await check_source(example["WordSource"], options, roots=FolderRoots(tmp_path), expected=expected)


async def test_the_example_of_source() -> None:
    expected = [{"id": number, "square": number**2} for number in range(1, 21)]
    await check_source(load_example(plugin.Source)["SquareSource"], plugin.PluginOptions(), expected=expected)


async def test_the_example_of_append_sink(tmp_path: Path) -> None:
    example = load_example(plugin.AppendSink)

    def make_target(name: str) -> SinkTarget:
        (tmp_path / name).touch()
        return SinkTarget(
            options=example["LogOptions"](path=name),
            stored=lambda: [json.loads(line) for line in (tmp_path / name).read_text().splitlines()],
            roots=FolderRoots(tmp_path),
        )

    await check_sink(example["LogSink"], make_target)


@pytest.mark.costly
async def test_the_example_of_sink(tmp_path: Path) -> None:
    example = load_example(plugin.Sink)

    def make_target(name: str) -> SinkTarget:
        def read_records() -> list[plugin.Record]:
            with closing(sqlite3.connect(tmp_path / name)) as db:
                return [json.loads(record) for (record,) in db.execute("SELECT record FROM records")]

        return SinkTarget(options=example["StoreOptions"](path=name), stored=read_records, roots=FolderRoots(tmp_path))

    await check_sink(example["StoreSink"], make_target)


async def test_the_example_of_transform() -> None:
    transform = load_example(plugin.Transform)["TotalTransform"]
    records = await check_transform(transform, plugin.PluginOptions(), [{"price": 4, "quantity": 3}])
    assert records == [{"price": 4, "quantity": 3, "total": 12}]


def test_the_example_of_options() -> None:
    options = load_example(plugin.PluginOptions)["MailOptions"]
    valid = {"url": "imaps://mail.example.org", "password": "sesame"}
    assert msgspec.convert(valid, options).timeout == 30
    with pytest.raises(msgspec.ValidationError, match="url: must be a URL like imaps://"):
        msgspec.convert({**valid, "url": "http://mail.example.org"}, options)
    with pytest.raises(msgspec.ValidationError, match="timeout"):
        msgspec.convert({**valid, "timeout": 0}, options)


def test_both_examples_of_a_schema_build_the_same_one() -> None:
    schema = load_example(plugin.Schema)["ORDERS"]
    assert schema == load_example(plugin.build_schema)["ORDERS"]
    assert [str(field.type) for field in schema.fields] == ["int64", "decimal(10,2)"]


def test_the_example_of_system_is_that_of_the_example_package() -> None:
    """The tests of the package `acme` use its system with real commands."""
    described = runpy.run_path(str(ROOT / "examples" / "acme" / "collect_acme" / "system.py"))
    assert load_example(plugin.System)["SYSTEM"] == described["SYSTEM"]


@pytest.mark.costly
def test_the_example_of_copy(tmp_path: Path) -> None:
    assert run_example(copy, tmp_path) == "succeeded 2"
    assert pq.read_table(tmp_path / "orders.parquet").to_pydict() == {"id": [1, 2], "total": [5, 20]}
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        assert db.execute("SELECT id, name FROM customers").fetchall() == [(1, "Ada")]


@pytest.mark.costly
def test_the_example_of_read(tmp_path: Path) -> None:
    assert run_example(read, tmp_path) == "[{'id': 2, 'total': 20}]"


@pytest.mark.costly
@pytest.mark.parametrize("client", [Client, AsyncClient])
def test_the_example_of_a_client(client: type, node: RunningNode, tmp_path: Path) -> None:
    (node.root / "orders.csv").write_text(ORDERS)
    token = node.headers["Authorization"].split()[1]
    assert run_example(client, tmp_path, COLLECT_URL=node.url, COLLECT_TOKEN=token) == "succeeded 2"
