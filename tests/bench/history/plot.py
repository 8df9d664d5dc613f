"""Draws the samples of a soak run. `python -m tests.bench.history.plot < samples.jsonl` prints the SVG."""

import itertools
import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence

import msgspec

Lines = dict[str, list[tuple[int, float]]]
"""The name of each line -> its points, as (tasks, value)."""
COLOURS = ("#06c", "#c60", "#090", "#a3a", "#666")
LEFT = 50
WIDTH = 520
HEIGHT = 130
PANEL_HEIGHT = 200
CPU_POINTS = 25
"""At most. The CPU time is averaged between them, because a batch is submitted long before its rows are stored."""


class Sample(msgspec.Struct):
    """`tasks`: the ended ones, derived from the rows. `cpu`: seconds so far. `memory`, `disk`: bytes of each node."""

    seconds: int
    tasks: int
    cpu: dict[str, float]
    memory: list[dict[str, int]]
    disk: list[dict[str, int]]
    receipts: int


def render_plot(samples: Sequence[Sample]) -> str:
    panels = {
        "Memory in MB, highest of the nodes": _trace_highest({sample.tasks: sample.memory for sample in samples}),
        "Disk space in MB, highest of the nodes": _trace_highest({sample.tasks: sample.disk for sample in samples}),
        "CPU time of a task in ms": _trace_cpu(samples),
    }
    box = f"0 0 740 {len(panels) * PANEL_HEIGHT}"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="{box}" font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="#fff"/>',
    ]
    for index, (title, lines) in enumerate(panels.items()):
        parts.append(f'<g transform="translate({LEFT} {index * PANEL_HEIGHT + 35})">')
        parts.extend(_draw_panel(title, lines, max(1, samples[-1].tasks)))
        parts.append("</g>")
    return "\n".join([*parts, "</svg>\n"])


def _trace_highest(nodes_by_tasks: dict[int, list[dict[str, int]]]) -> Lines:
    lines: Lines = defaultdict(list)
    for tasks, nodes in nodes_by_tasks.items():
        for name in nodes[0]:
            lines[name].append((tasks, max(sizes[name] for sizes in nodes) / 1e6))
    return lines


def _trace_cpu(samples: Sequence[Sample]) -> Lines:
    spaced = [samples[0]]
    for sample in samples:
        if sample.tasks - spaced[-1].tasks > samples[-1].tasks / CPU_POINTS:
            spaced.append(sample)

    lines: Lines = defaultdict(list)
    for before, after in itertools.pairwise(spaced):
        for name, seconds in after.cpu.items():
            lines[name].append((after.tasks, 1000 * (seconds - before.cpu[name]) / (after.tasks - before.tasks)))
    return lines


def _draw_panel(title: str, lines: Lines, total_tasks: int) -> Iterator[str]:
    highest = max([1.0, *(value for points in lines.values() for _, value in points)])
    magnitude = 10 ** math.floor(math.log10(highest))
    top = math.ceil(highest / magnitude) * magnitude

    yield f'<text y="-14" font-weight="bold">{title}</text>'
    for share in (0, 0.25, 0.5, 0.75, 1):
        y = HEIGHT * (1 - share)
        label = f"{round(total_tasks * share, -2):,.0f} tasks"
        yield f'<path d="M0 {y}H{WIDTH}" stroke="#ddd"/>'
        yield f'<text x="-8" y="{y + 4}" text-anchor="end">{top * share:g}</text>'
        yield f'<text x="{WIDTH * share}" y="{HEIGHT + 18}" text-anchor="middle">{label}</text>'

    for index, (name, points) in enumerate(lines.items()):
        path = " ".join(
            f"{WIDTH * tasks / total_tasks:.1f},{HEIGHT * (1 - value / top):.1f}" for tasks, value in points
        )
        yield f'<polyline points="{path}" fill="none" stroke="{COLOURS[index]}" stroke-width="2"/>'
        yield f'<text x="{WIDTH + 15}" y="{10 + 18 * index}" fill="{COLOURS[index]}">{name}</text>'


if __name__ == "__main__":
    print(render_plot([msgspec.json.decode(line, type=Sample) for line in sys.stdin]), end="")
