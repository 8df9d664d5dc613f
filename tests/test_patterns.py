"""Regular expressions must match alike in all supported versions of Python."""

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGES = ("collect_node", "gossip", "node", "plugins", "sharding", "state", "tui")
TOKEN = re.compile(r"\\.|\[(?:\\.|[^\]\\])*\]|\(|\)(?:[*+?]\+)?")


def find_unsafe_groups(line: str) -> Iterator[int]:
    """Yield the position of each group that has a possessive quantifier, and is not atomic."""
    starts = []
    for token in TOKEN.finditer(line):
        if token[0] == "(":
            starts.append(token.start())
        elif token[0].startswith(")") and starts:
            start = starts.pop()
            if token[0] != ")" and not line.startswith("(?>", start):
                yield start


def test_unsafe_groups_are_found() -> None:
    assert list(find_unsafe_groups(r"a(?:b[(]\))*+(?>c)++(?:d)*")) == [1]


def test_a_group_with_a_possessive_quantifier_is_atomic() -> None:
    """In Python 3.11.2, which Debian 12 has, `(?:...)*+` keeps what a failed repetition has consumed."""
    unsafe = [
        f"{path.relative_to(ROOT)}:{number}"
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if re.search(r"\)[*+?]\+", line) and list(find_unsafe_groups(line))
    ]
    assert unsafe == [], "write (?>...) instead of (?:...)"
