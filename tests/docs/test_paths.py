"""Comments, tests and build files name only pages that exist."""

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = (
    ".ci",
    ".github",
    "collect_node",
    "examples",
    "gossip",
    "node",
    "plugins",
    "sharding",
    "state",
    "tests",
    "tui",
)
SUFFIXES = {"", ".cfg", ".js", ".py", ".service", ".sh", ".toml", ".yaml", ".yml"}
DOCS_PATH = re.compile(r"(?<![\w/.-])docs/[\w./-]*\w")
"""A path from the root of the repository. In a URL, a slash comes before it."""


def iter_code_files() -> Iterator[Path]:
    paths = [ROOT / "Makefile", *ROOT.glob("*.toml")]
    paths += [path for folder in FOLDERS for path in (ROOT / folder).rglob("*")]
    return (path for path in paths if path.suffix in SUFFIXES and path.is_file())


def find_docs_paths(code: str) -> list[str]:
    """Also finds the paths that tests join with the `/` of pathlib."""
    joined = code.replace('DOCS / "', '"docs" / "').replace('" / "', "/")
    return DOCS_PATH.findall(joined)


def test_each_docs_path_in_the_code_exists() -> None:
    named = [
        (str(file.relative_to(ROOT)), path)
        for file in iter_code_files()
        for path in find_docs_paths(file.read_text(encoding="utf-8", errors="replace"))
    ]
    assert named
    assert [(file, path) for file, path in named if not (ROOT / path).exists()] == []


def test_paths_are_found_in_sentences_and_expressions_but_not_in_urls() -> None:
    code = """See docs/index.md. DOCS / "start" / "install.md", ROOT / "docs" / "guides", https://example.org/docs/a"""
    assert find_docs_paths(code) == ["docs/index.md", "docs/start/install.md", "docs/guides"]
