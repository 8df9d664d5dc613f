"""A measured value with its limit, as a row of a Markdown table."""

import math
import tomllib
from pathlib import Path
from typing import NamedTuple

LIMITS: dict[str, float] = tomllib.loads(Path(__file__).with_name("limits.toml").read_text())
HEAD = "| measured | result | limit | remark |\n|---|---:|---|---|"


class Figure(NamedTuple):
    """One line of the report. It is good if `value` is within `at_least` and `at_most`."""

    name: str
    value: float
    unit: str
    remark: str = ""
    at_most: float = math.inf
    at_least: float = -math.inf

    @property
    def is_good(self) -> bool:
        return self.at_least <= self.value <= self.at_most

    def format_row(self) -> str:
        limit = ""
        if math.isfinite(self.at_most):
            limit = f"at most {self.at_most:,g}"
        elif math.isfinite(self.at_least):
            limit = f"at least {self.at_least:,g}"
        if not self.is_good:
            limit += ", **missed**"
        digits = 0 if self.value >= 20 or isinstance(self.value, int) else 2
        return f"| {self.name} | {self.value:,.{digits}f} {self.unit} | {limit} | {self.remark} |"
