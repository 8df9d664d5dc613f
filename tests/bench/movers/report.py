"""Holds the measurements against their limits, and renders the tables and the chart of the documentation."""

import re
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench.movers.jobs import Job
from tests.bench.movers.meters import Measurement
from tests.support.servers import ROOT

MAX_DUCKDB_RATIO = 1.5
MAX_PEER_RATIO = 1.1
"""Against dlt and Sling in any one job. Two runs of one tool differ by about a tenth."""
MAX_WAL_RATIO = 1.3
MAX_WORKER_MB = 300
MAX_MEMORY_GROWTH = 1.2
MEMORY_ROWS = (1_000_000, 10_000_000)
PRODUCTS = {
    "ours": ("collect-node", "#0066cc"),
    "duckdb": ("DuckDB", "#d9a400"),
    "dlt": ("dlt", "#7f8c99"),
    "sling": ("Sling", "#c3cad1"),
}
"""The first word of a tool -> its name and its colour."""

Results = Mapping[Job, Mapping[str, Measurement]]
"""Job -> product -> its best correct measurement."""


class Limit(NamedTuple):
    name: str
    value: float
    limit: float

    @property
    def is_met(self) -> bool:
        return self.value <= self.limit

    def __str__(self) -> str:
        return f"  {self.name:<62}{self.value:>8,.2f}  {'limit' if self.is_met else 'ABOVE'} {self.limit:g}"


def select_best(measurements: Iterable[Measurement]) -> Results:
    """Select the round, and for dlt the backend, that needs the least CPU time."""
    results: dict[Job, dict[str, Measurement]] = {}
    for result in measurements:
        best, product = results.setdefault(result.job, {}), result.tool.partition("-")[0]
        if not result.error and (product not in best or result.cpu < best[product].cpu):
            best[product] = result
    return results


def compute_ratios(results: Results, product: str) -> dict[Job, float]:
    """Compute our CPU time over that of another product, for the jobs that both have done."""
    return {job: best["ours"].cpu / best[product].cpu for job, best in results.items() if {"ours", product} <= {*best}}


def list_limits(results: Results, copy_wal: float) -> Iterator[Limit]:
    """List the limits for which there are measurements. `copy_wal`: bytes for a row with a plain COPY."""
    if ratios := compute_ratios(results, "duckdb"):
        mean = statistics.geometric_mean(ratios.values())
        yield Limit(f"CPU time over DuckDB's, geometric mean of {len(ratios)} jobs", mean, MAX_DUCKDB_RATIO)
    for product in ("dlt", "sling"):
        if ratios := compute_ratios(results, product):
            job = max(ratios, key=ratios.__getitem__)
            yield Limit(f"CPU time over {PRODUCTS[product][0]}'s, at worst ({job.name})", ratios[job], MAX_PEER_RATIO)
    ours = {job.name: best["ours"] for job, best in results.items() if "ours" in best}
    if "pg-pg" in ours:
        yield Limit("WAL of a replace over that of COPY", ours["pg-pg"].wal / copy_wal, MAX_WAL_RATIO)
    if ours:
        largest = max(ours.values(), key=lambda result: result.memory)
        yield Limit(f"MB of a worker, at worst ({largest.job.name})", largest.memory, MAX_WORKER_MB)
        yield Limit("columns that lost their type", sum(len(result.lost_types) for result in ours.values()), 0)


def list_memory_limits(pairs: Iterable[Sequence[Measurement]]) -> Iterator[Limit]:
    """`pairs`: one job at each of MEMORY_ROWS."""
    for small, large in pairs:
        yield Limit(f"{large.job.name}: MB of a worker", max(small.memory, large.memory), MAX_WORKER_MB)
        yield Limit(
            f"{large.job.name}: the same, 10 over 1 million rows", large.memory / small.memory, MAX_MEMORY_GROWTH
        )


HEADER = f"{'job':18}{'tool':16}{'CPU µs/row':>10}{'WAL B/row':>11}{'peak MB':>9}{'startup s':>11}{'wall s':>8}"


def format_line(result: Measurement) -> str:
    start = f"{result.job.name:18}{result.tool:16}"
    if result.error:
        return f"{start}FAILED: {result.error}"
    figures = f"{result.cpu:10.2f}{result.wal:11.0f}{result.memory:9.0f}{result.startup:11.1f}{result.seconds:8.1f}"
    lost = f"  {len(result.lost_types)} types lost, such as {result.lost_types[0]}" if result.lost_types else ""
    return start + figures + lost


def render_summary(results: Results, rows: int, machine: str) -> str:
    """Render the sentence that stands above the chart."""
    shares = [
        f"{statistics.geometric_mean(ratios.values()):.2f} times that of {name}"
        for product, (name, _) in PRODUCTS.items()
        if product != "ours" and (ratios := compute_ratios(results, product))
    ]
    return f"The CPU time for a row is {', '.join(shares)} (geometric means; {rows:,} rows; {machine})."


def render_table(results: Results, copy_wal: float) -> str:
    names = " | ".join(name for name, _ in PRODUCTS.values())
    lines = [f"| CPU µs for a row | {names} | against DuckDB | peak MB of a worker |", "|---" + "|---:" * 6 + "|"]
    ratios = compute_ratios(results, "duckdb")
    for job, best in results.items():
        cells = [f"{best[key].cpu:.1f}" + "†" * bool(best[key].lost_types) if key in best else "" for key in PRODUCTS]
        lines.append(f"| {job.title} | {' | '.join(cells)} | {ratios[job]:.2f} | {best['ours'].memory:.0f} |")
    wal = results[Job("pg", "pg")]["ours"].wal
    return "\n".join(lines) + (
        "\n\n† The values are right, but a column has another type than in the source.\n\n"
        f"Replacing a PostgreSQL table, with its primary key, writes {wal:.0f} bytes of WAL for a row. "
        f"That is {wal / copy_wal:.2f} times as much as `COPY` into a table without a key."
    )


def render_memory_table(pairs: Iterable[Sequence[Measurement]]) -> str:
    lines = [f"| peak MB of a worker | {' | '.join(f'{rows:,} rows' for rows in MEMORY_ROWS)} |", "|---|---:|---:|"]
    lines += [f"| {small.job.title} | {small.memory:.0f} | {large.memory:.0f} |" for small, large in pairs]
    return "\n".join(lines)


def render_chart(results: Results) -> str:
    """Render an SVG with a group of bars for each job, in three columns on one scale."""
    longest = max(result.cpu for best in results.values() for result in best.values())
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 840 {50 + 84 * -(-len(results) // 3)}"',
        'font-family="sans-serif" font-size="11"><rect width="100%" height="100%" fill="white"/>',
        '<text x="15" y="24" font-size="14" font-weight="bold">CPU microseconds for a row (shorter is better)</text>',
    ]
    for number, (job, best) in enumerate(results.items()):
        x, y = 15 + 275 * (number % 3), 56 + 84 * (number // 3)
        parts.append(f'<text x="{x}" y="{y}" font-size="12" font-weight="bold">{job.title}</text>')
        for product, (name, colour) in PRODUCTS.items():
            if product in best:
                y, width = y + 14, max(1, round(150 * best[product].cpu / longest))
                parts.append(
                    f'<text x="{x}" y="{y + 2}">{name}</text>'
                    f'<rect x="{x + 76}" y="{y - 8}" width="{width}" height="11" fill="{colour}"/>'
                    f'<text x="{x + 80 + width}" y="{y + 2}">{best[product].cpu:.1f}</text>'
                )
    return "\n".join([*parts, "</svg>\n"])


def write_comparison(results: Results, copy_wal: float, summary: str) -> None:
    (ROOT / "docs" / "internals" / "movers.svg").write_text(render_chart(results))
    image = "![CPU time for a row in twelve jobs: collect-node, DuckDB, dlt and Sling](movers.svg)"
    table = render_table(results, copy_wal)
    replace_block(ROOT / "docs" / "internals" / "performance.md", "movers", f"{summary}\n\n{image}\n\n{table}")


def replace_block(page: Path, name: str, text: str) -> None:
    """Replace the generated part of a page."""
    block = re.compile(rf"(?<=<!-- make bench ONLY={name} -->\n).*?(?=<!-- end -->)", re.DOTALL)
    changed, count = block.subn(lambda _: text + "\n", page.read_text(), count=1)
    assert count == 1, f"{page} has no block {name}"
    page.write_text(changed)
