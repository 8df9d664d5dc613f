"""Lists the error codes with their meanings and remedies, from errors.toml."""

import tomllib
from pathlib import Path

from tests.tools.references.error_codes import find_problem_codes
from tests.tools.references.markdown import render_table

CATALOG = Path(__file__).with_name("errors.toml")


def read_catalog(section: str) -> dict[str, list[str]]:
    """Map each code of the section "problems" or "runs" to its meaning and its remedy."""
    return dict(sorted(tomllib.loads(CATALOG.read_text(encoding="utf-8"))[section].items()))


def render_problem_codes() -> str:
    statuses = find_problem_codes()
    rows = [
        (f"`{code}`", ", ".join(map(str, sorted(statuses.get(code, ())))) or "varies", *texts)
        for code, texts in read_catalog("problems").items()
    ]
    return render_table(("code", "status", "meaning", "remedy"), rows)


def render_run_codes() -> str:
    rows = [(f"`{code}`", *texts) for code, texts in read_catalog("runs").items()]
    return render_table(("code", "meaning", "remedy"), rows)
