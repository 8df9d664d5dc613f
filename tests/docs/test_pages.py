"""The reference is made from the code, links lead somewhere, and examples are accepted."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node._plugin.options import OptionProblem
from collect_node.client.contexts import ContextsFile
from collect_node.client.variables import fill_variables
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import TaskFile
from node.config.config import load_config
from node.spec.addresses import build_source
from node.spec.check import SpecChecker
from node.spec.connections import make_connection_key
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import PluginInfo
from plugins.shared.network.policy import CALLER_POLICY, NODE_POLICY
from plugins.shared.options.decoding import OptionErrors, build_schema, decode_options
from plugins.shared.options.reference import describe_tables
from tests.docs.blocks import ALL_PAGES, BLOCK, DOCS, FTP_EXAMPLE, read_blocks, read_examples
from tests.tools.reference import PAGES, PART, ROOT, load_project_plugins, regenerate_page, render_full_help

TOML = {
    f"{page.relative_to(ROOT)} {number}": text
    for page in ALL_PAGES
    for number, (kind, text) in enumerate(read_examples(page), 1)
    if kind == "toml"
}
FILES = {path.name: path.read_text() for path in (ROOT / "examples").glob("*.toml")}
CONNECTIONS = (
    dict.fromkeys(("api", "helpdesk"), "https://api.example.org")
    | {
        name: f"postgresql://me@db.example.org/{name}"
        for name in ("store", "store-copy", "shop", "reports", "warehouse", "dwh")
    }
    | {"tracker": "https://tracker.example.org/"}
)
MODES = {"incremental": {"field": "at"}, "range": {"field": "at", "from": "2013-01-01", "to": "2014-01-01"}}
FIELDS = {"types": {"price": "number", "sold": "date"}, "mask": {"email": "hash"}}
"""Some examples of single keys need these beside them."""

MAX_PROSE_WORDS = 2000
MEASURED_PART = re.compile(r"<!-- measured: [\w-]+ -->\n.*?<!-- end -->", re.DOTALL)
"""A table that a benchmark has written; see tests/bench/results_page.py."""

GUIDE_TESTS = """
from collect_node.plugin import CollectRequest
from collect_node.plugin.testing import check_transform


def test_typed_sources() -> None:
    for name, records in SHOP.items():
        request = CollectRequest(task="task", run="run", stream=name)
        asyncio.run(check_source(ShopSource, PluginOptions(), request=request, expected=records))


def test_lower() -> None:
    records = asyncio.run(check_transform(LowerTransform, LowerOptions(field="from"), [{"from": "Ada"}]))
    assert records == [{"from": "ada"}]
"""
"""More tests for the plugins of the guide. The page leaves them out, because they show nothing new to a reader."""


@pytest.mark.costly
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_reference_is_what_the_code_says(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert regenerate_page(text) == text, "run `make docs`"


def test_help_and_options_say_table_row_and_sink() -> None:
    """The generated parts hold the help of every command and the description of every option."""
    parts = [part[0] for page in PAGES for part in PART.finditer(page.read_text(encoding="utf-8"))]
    text = " ".join(" ".join([*parts, (ROOT / "node.example.toml").read_text(encoding="utf-8")]).split())
    spellings = r"```.*?```|`[^`]*`|-stream|\{stream}|\]\(\S*\)|connections streams|next, records, lag"
    other_terms = (
        r"(change|Redis|Singer|Arrow|connector's) stream|streams of an? (Singer|Airbyte|connector)|commit record"
        r"|Stream the changes|long polls and streams"
    )
    prose = re.sub(f"{spellings}|{other_terms}", "", text)
    old_names = re.finditer(r"\b(stream|record|destination|steward)s?\b", prose, re.IGNORECASE)
    assert [prose[name.start() - 40 : name.end()] for name in old_names] == []


@pytest.mark.costly
@pytest.mark.parametrize("name", [*TOML, *FILES])
def test_an_example_is_accepted(name: str, tmp_path: Path) -> None:
    """A task by the checker of a node, and by that of its configuration what belongs there."""
    text = TOML.get(name) or FILES[name]
    table = fill_variables(tomllib.loads(text), {}, name)
    if "source" in table or "steps" in table:
        check_task(table, folders={"default": str(ROOT)} if name in FILES else {})
    elif "contexts" in table:
        msgspec.convert(table, ContextsFile)
    else:
        for file in ("api.token", "node.crt", "node.key"):
            (tmp_path / file).touch(mode=0o600)
        (tmp_path / "node.toml").write_text(text.replace("/srv/collect", str(tmp_path)))
        load_config(tmp_path / "node.toml", {}, {})


def check_task(table: dict[str, object], folders: dict[str, str]) -> None:
    facts = SpecContext(
        roots={"default": True},
        folders=folders,
        secrets=frozenset(
            {"APPS", "API_TOKEN", "CACHE", "MASK_KEY", "MONGO", "MQ", "REPORTS_DB", "S3_KEY", "SHOP_DB", "SHOP_LOGIN"}
        ),
        nodes=frozenset({"berlin"}),
        voters=3,
        connections={
            make_connection_key("default", name): ConnectionInfo(
                name=name, url=url, plugin=build_source(url)["plugin"], allow_sql=name in ("warehouse", "dwh")
            )
            for name, url in CONNECTIONS.items()
        },
        programs=frozenset({"airbyte-cdk", "dbt", "orders", "tap-mysql", "target-csv"})
        | {"meters.py:read#01", "rates.py:read#01", "transforms.py:add_tax#01", "transforms.py:mark_expensive#01"},
        policy=CALLER_POLICY if "limit" in table else NODE_POLICY,
    )
    try:
        SpecChecker(load_project_plugins(ROOT), facts).check_file(table)
    except InvalidSpec as refused:
        pytest.fail("\n".join(f"{item.pointer}: {item.message} ({item.remedy})" for item in refused.items))


@pytest.mark.costly
def test_the_plugins_of_the_guide_keep_the_contract(tmp_path: Path) -> None:
    """Its Python blocks are one module, with tests of its own."""
    code = "\n\n".join(read_blocks(DOCS / "develop" / "writing-plugins.md", "python"))
    (tmp_path / "test_guide.py").write_text(code + GUIDE_TESTS)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-c",
        os.devnull,
        str(tmp_path),
    ]
    done = subprocess.run(
        command,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "4 passed" in done.stdout, done.stdout + done.stderr


def test_the_guide_quotes_the_example_package_exactly() -> None:
    """tests/plugins/test_example_package.py runs that code."""
    [quotation] = read_blocks(DOCS / "develop" / "writing-plugins.md", "python ftp")
    assert quotation in (FTP_EXAMPLE / "collect_ftp" / "source.py").read_text()


@pytest.mark.costly
@pytest.mark.parametrize("page", ALL_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for file, anchor in re.findall(r"\]\((?!http)([^)#]*)#?([^)]*)\)", page.read_text()):
        target = page.parent / file if file else page
        assert target.exists(), file
        assert not anchor or anchor in _read_anchors(target), f"{file}#{anchor}"


@pytest.mark.parametrize("page", ALL_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_row_of_a_table_is_one_line(page: Path) -> None:
    assert not re.findall(r"^\| .*[^|\n]$", page.read_text(), re.MULTILINE)


def test_the_commands_that_sentences_name_exist() -> None:
    text = " ".join("".join(page.read_text() for page in ALL_PAGES).split())
    parts = (DOCS / "reference" / "commands.md").read_text().split("## ")[1:]
    helps = {part.partition("\n")[0]: part for part in parts}
    for part in render_full_help().split("## ")[1:]:  # the page names some options only once
        if (name := part.partition("\n")[0]) in helps:
            helps[name] += part
    for line in re.findall(r"`(collect(?:-node)? [^`]+)`", text):
        names = [name for name in helps if f"{line} ".startswith(f"{name} ")]
        assert names, line
        for flag in re.findall(r"--[\w-]+", line):
            assert re.search(rf"{flag}\b", helps[max(names, key=len)] + helps["Which node"]), line
    targets = " ".join(re.findall(r"^\.PHONY: (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)).split()
    assert set(" ".join(re.findall(r"`make ([a-z -]+)", text)).split()) <= set(targets)


@pytest.mark.costly
@pytest.mark.parametrize("info", load_project_plugins(ROOT).describe_all(), ids=lambda info: f"{info.kind} {info.name}")
def test_a_plugin_accepts_the_examples_of_its_options(info: PluginInfo) -> None:
    plugin: Any = load_project_plugins(ROOT).find_plugin(info.kind, info.name)
    for pointer, table in _iter_option_examples(info.options):
        problems: Sequence[OptionProblem] = ()
        try:
            decode_options(plugin.Options, FIELDS | table if info.name == "fields" else table)
        except OptionErrors as refused:
            problems = refused.problems
        assert not [each for each in problems if f"{each.pointer}/".startswith(f"{pointer}/")]


def test_a_task_accepts_the_examples_of_its_keys() -> None:
    for _, table in _iter_option_examples(build_schema(TaskFile)):
        ((key, value),) = table.items()
        task: dict[str, Any] = {
            "source": {"plugin": "csv", "path": "in.csv"},
            "name": "task",
            "schedule": "0 6 * * *",
        }
        if key.endswith("streams"):
            task["source"] = {"plugin": "sql", "url": "postgresql://me@db.example.org/shop", "schema": "public"}
        if key != "sinks":
            task["sink"] = {"plugin": "discard", "key": ["id"]}
        if key == "steps":  # a key of a step needs others
            task["sink"] = {"plugin": "sql", "path": "shop.db", "table": "orders"}
            step = value[0] if isinstance(value, list) else value
            value = [step if "sql" in step else {"program": "dbt"} | step]
            if step.keys() & {"connection", "database"}:
                task = {}
                value = [{"sql": "ANALYZE", "connection": "warehouse"} | step]
            if "sink" in step:
                task["sinks"] = {step["sink"]: task.pop("sink")}
        if key == "targets":
            task["sink"] = {"plugin": "jsonl", "path": "out"}
            value = value if "values" in value else {"source": {**task["source"]}} | value
        if key == "diff":
            task["sink"] = {"plugin": "sql", "path": "shop.db", "table": "orders"}  # it can be read back and repaired
            value = {"schedule": "every 1d"} | value
        if key in ("batch", "after_batch"):
            del task["schedule"]
        if (mode := value if key == "mode" else key) in MODES:
            task |= {"mode": mode, mode: MODES[mode]}
            del task["schedule"]
        check_task(task | {key: MODES[key] | value if key in MODES else value}, {})


def _iter_option_examples(shape: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """The JSON pointer of each option, and a table with only its example."""
    for path, _, options in describe_tables(shape, ""):
        head = f"[[{path}]]" if path.endswith("response_actions") else f"[{path}]" if path else ""
        for option in options:
            if option.example:
                pointer = "/".join(
                    filter(None, [*path.replace("response_actions", "response_actions.0").split("."), option.key])
                )
                yield f"/{pointer}", tomllib.loads(f"{head}\n{option.example.strip('`')}")


def count_prose_words(text: str) -> int:
    """Leaves out generated and measured parts, blocks of code, and marks such as the bars of tables."""
    prose = BLOCK.sub("", MEASURED_PART.sub("", PART.sub("", text)))
    return sum(bool(re.search(r"\w", word)) for word in prose.replace("|", " ").split())


def test_only_prose_counts_as_words() -> None:
    text = "# One\n\n| two | three |\n|---|---|\n\n    a command\n\n```sh\nanother\n```\n"
    assert count_prose_words(f"{text}<!-- generated: task -->\nkeys\n<!-- end -->\n- four\n") == 4

    measured = "<!-- measured: whole -->\n| job | 2 s |\n<!-- end -->\n"
    empty = "<!-- measured: failover -->\n<!-- end -->\n"
    assert count_prose_words(f"{text}{measured}four\n{empty}five\n") == 5


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(DOCS)))
def test_a_page_is_short(page: Path) -> None:
    words = count_prose_words(page.read_text(encoding="utf-8"))
    assert words <= MAX_PROSE_WORDS, "split the page by topic; do not compress its sentences"


def test_only_the_upgrade_page_names_past_versions() -> None:
    """The change log lists the versions, and is no page of docs/."""
    released = set(
        re.findall(r"^## (\d+\.\d+\.\d+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    )
    current = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    past = released - {current}
    assert past

    named = [
        (str(page.relative_to(DOCS)), version)
        for page in PAGES
        if page != DOCS / "operate" / "upgrade.md"
        for version in re.findall(r"\d+(?:\.\d+)+", page.read_text(encoding="utf-8"))
        if version in past
    ]
    assert named == []


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text().splitlines()) <= 128


@pytest.mark.parametrize(
    "pattern",
    [r"(?s)```.*?```", r"(?<!`)`[^`\n]+`(?!`)", r"\]\((?!README)([^)]+)\)", r"\d+(?:[.,]\d+)*"],
    ids=["blocks", "commands", "links", "figures"],
)
def test_the_chinese_readme_agrees_with_the_english_one(pattern: str) -> None:
    """Only the English one is run, and has its links checked. A sentence may have its parts in another order."""
    english, chinese = ((ROOT / name).read_text(encoding="utf-8") for name in ("README.md", "README.zh-CN.md"))
    assert sorted(re.findall(pattern, chinese)) == sorted(re.findall(pattern, english))


def _read_anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.slow
def test_the_messages_that_are_explained_exist() -> None:
    """Each message of docs/operate/troubleshooting.md is a part of a text in the code; … stands for what varies."""
    modules = [path for package in ("collect_node", "node", "plugins") for path in (ROOT / package).rglob("*.py")]
    nodes = (node for path in modules for node in ast.walk(ast.parse(path.read_text())))
    texts = "\n".join(str(node.value) for node in nodes if isinstance(node, ast.Constant))
    page = (ROOT / "docs" / "operate" / "troubleshooting.md").read_text()
    explained = re.findall(r"^\| `([^`]*)` \|", page, re.MULTILINE)
    assert explained
    assert [message for message in explained if not all(part in texts for part in message.split("…"))] == []
