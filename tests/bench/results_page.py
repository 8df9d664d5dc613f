"""Writes the tables of docs/internals/benchmarks.md, each with the command that has measured it and the hardware."""

from pathlib import Path

from tests.bench import rates

PAGE = Path(__file__).parents[2] / "docs" / "internals" / "benchmarks.md"


def publish_table(name: str, table: str, *, command: str, was_quiet: bool = True) -> None:
    """Replace the part of the page between `<!-- measured: NAME -->` and `<!-- end -->`."""
    source = f"Measured with `{command}` on {rates.describe_machine()}."
    if not was_quiet:
        source += " Other programs were busy, so rates and times are not comparable."

    before, start, rest = PAGE.read_text(encoding="utf-8").partition(f"<!-- measured: {name} -->\n")
    _, end, after = rest.partition("<!-- end -->")
    assert end, f"{PAGE} has no part {name}"
    PAGE.write_text(f"{before}{start}{table}\n\n{source}\n{end}{after}", encoding="utf-8")
