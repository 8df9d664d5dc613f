"""Writes the tables of docs/internals/benchmarks.md, each with the command that has measured it and the hardware."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.bench import rates

PAGE = Path(__file__).parents[2] / "docs" / "internals" / "benchmarks.md"


def format_markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    lines.insert(1, "|---" * len(head) + "|")
    return "\n".join(lines)


def publish_table(name: str, table: str, *, command: str, was_quiet: bool = True) -> None:
    """Replace the part of the page between `<!-- measured: NAME -->` and `<!-- end -->`."""
    source = f"Measured with `{command}` on {rates.describe_machine()}."
    if not was_quiet:
        source += " Other programs were busy, so rates and times are not comparable."

    part = re.compile(rf"(?<=<!-- measured: {name} -->\n).*?(?=<!-- end -->)", re.DOTALL)
    text, count = part.subn(lambda _: f"{table}\n\n{source}\n", PAGE.read_text(encoding="utf-8"))
    assert count == 1, f"{PAGE} must have one part {name}"
    PAGE.write_text(text, encoding="utf-8")
