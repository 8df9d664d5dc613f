"""Draws the nodes by region: who is up, who does the work, and who has the slots."""

import math
from collections.abc import Sequence

from rich.text import Text

from collect_node.plurals import format_count
from collect_node.region_status import describe_takeover
from collect_node.schema.cluster import Node, Region
from tui.draw.graphs import Stack, draw_stacks
from tui.draw.scene import Scene
from tui.model import members
from tui.model.formats import format_clock_time, format_duration, format_number, format_size, parse_time
from tui.model.members import SlotShare
from tui.model.timeline import read_row_rate
from tui.widgets.layout import (
    Area,
    Lines,
    Panel,
    centre_text,
    choose_fitting,
    divide_evenly,
    draw_panel,
    fade_text,
    fill_block,
    fit_text,
    join_texts,
    place_side_by_side,
    render_bar,
    render_plain,
    render_state,
    render_title,
    spread_texts,
    wrap_text,
)
from tui.widgets.table import Column, Listing, Row, draw_listing, name_column, number_column, text_column

OWN_SLOTS = "▀"
MOVED_SLOTS = "▘"
UNKNOWN_SLOTS = "░"
MIN_REGION_WIDTH = 64
"""Regions get panels of their own if each can be this wide."""
LINK_WIDTH = 22
MIN_WIDTH_FOR_BARS = 110
"""A large mesh has its bars beside its table from this width on, and otherwise above it."""
REGION_LABEL_WIDTH = 26
ADD_A_NODE = "To add a node, run `collect token join` here, and then the command that it prints on the other host."
_COLUMNS = (
    name_column("node", 28),
    Column("state"),
    Column("region", drop_order=4, min_width=8, max_width=20),
    Column("cpu", drop_order=9, min_width=4, max_width=15),
    number_column("memory", 5),
    number_column("disk free", 6),
    number_column("slots", 3),
    number_column("running", 7),
    number_column("queued", 1),
    number_column("failed/h", 2),
    number_column("rows/s"),
    text_column("", drop_order=8, min_width=12),
)


def measure_height(scene: Scene, area: Area) -> int:
    """Return the lines that the mesh needs on the first screen, with its frames."""
    regions = members.list_regions(scene.cluster)
    if members.is_large_mesh(scene.cluster):
        if area.width >= MIN_WIDTH_FOR_BARS:
            return area.frame_lines + max(8, 2 * len(regions))
        return area.frame_lines + len(regions) + 4
    if _has_region_panels(scene, area):
        return (
            area.frame_lines + 3 + max(len(_list_nodes(scene, region)) + _is_unreachable(region) for region in regions)
        )
    return area.frame_lines + len(_draw_strips(scene, area.inner_width)) + 1 + len(scene.cluster.nodes)


def draw_mesh(scene: Scene, area: Area) -> Lines:
    """Draw the mesh in the form that suits its size and the area."""
    if members.is_large_mesh(scene.cluster) and area.width >= MIN_WIDTH_FOR_BARS and scene.ui.screen == "cluster":
        left, right = (area.resize(width=width) for width in divide_evenly(area.width, 2))
        bars = _draw_bars(scene, left.inner_width, left.inner_height)
        note = render_plain("each bar is the cpu of one node", "quiet")
        nodes = _draw_nodes(scene, members.list_members(scene.snapshot), right)
        age = scene.describe_age("overview")
        return place_side_by_side(
            draw_panel(Panel(render_title("Mesh"), bars, note, age=age), left),
            draw_panel(nodes.build_panel(render_title("Nodes", "unusual ones first"), age=age), right),
        )
    if _has_region_panels(scene, area) and area.height >= measure_height(scene, area):
        return _draw_region_panels(scene, area)
    return _draw_shared_panel(scene, area)


def _has_region_panels(scene: Scene, area: Area) -> bool:
    count = len(members.list_regions(scene.cluster))
    is_small = not members.is_large_mesh(scene.cluster)
    return is_small and area.is_boxed and count > 1 and area.width >= count * MIN_REGION_WIDTH


def _list_nodes(scene: Scene, region: Region) -> list[Node]:
    return [node for node in members.list_members(scene.snapshot) if node.region == region.name]


def _is_unreachable(region: Region) -> bool:
    return region.state == "unreachable"


def _get_selected_node(scene: Scene) -> Node | None:
    nodes = members.list_members(scene.snapshot)
    cursor = scene.ui.get_cursor("members")
    return nodes[min(cursor, len(nodes) - 1)] if nodes and cursor is not None else None


def _count_answering(scene: Scene, nodes: Sequence[Node], total: int, *, is_short: bool = False) -> Text:
    """Say how many nodes answer, in a colour if some do not."""
    answering = sum(members.is_answering(node, scene.cluster) for node in nodes)
    if answering == total:
        style = "quiet"
    elif answering:
        style = "warn"
    else:
        style = "bad"
    return render_plain(f"{answering} of {total if is_short else format_count(total, 'node')} up", style)


# ---- one panel for all regions


def _draw_shared_panel(scene: Scene, area: Area) -> Lines:
    nodes = members.list_members(scene.snapshot)
    if members.is_large_mesh(scene.cluster):
        lines_per_region = 2 if area.inner_height >= 20 else 1
        head = _draw_bars(scene, area.inner_width, lines_per_region * len(members.list_regions(scene.cluster)))
    else:
        head = _draw_strips(scene, area.inner_width)

    # On a small screen, the nodes in trouble are more important than the strips, and those than the healthy nodes.
    unusual = [node for node in nodes if members.choose_state(node, scene.cluster) != "alive"]
    wanted_rows = min(2, len(unusual)) if unusual else min(3, len(nodes))
    if area.inner_height < len(head) + 1 + wanted_rows:
        head = []
    if area.inner_height < len(head) + 1 + len(nodes) and scene.ui.focus != "members":
        nodes.sort(key=lambda node: members.rank_node(node, scene.cluster))

    listing = _draw_nodes(scene, nodes, area.resize(height=area.height - len(head)), names_regions=True)
    title = render_title("Mesh", _count_answering(scene, nodes, len(nodes)))
    panel = listing.build_panel(
        title,
        lines=[*head, *listing.lines],
        selected=[line + len(head) for line in listing.selected],
        note=_describe_preview(scene),
        age=scene.describe_age("overview"),
    )
    return draw_panel(panel, area)


def _describe_preview(scene: Scene) -> Text:
    node = _get_selected_node(scene)
    placement = next((each for each in scene.snapshot.placements if node and each.node == node.id), None)
    if node is None or placement is None or not placement.moves_to or members.is_large_mesh(scene.cluster):
        return Text()
    return scene.render_sentence(f"dashed: where the slots go if {node.name} dies", "quiet")


def _draw_strips(scene: Scene, width: int) -> Lines:
    """Draw the slots of each region. A single node has no strip, and shows how to add another."""
    regions = members.list_regions(scene.cluster)
    if len(scene.cluster.nodes) == 1 and len(regions) == 1:
        return [] if scene.cluster.tenant else wrap_text(render_plain(ADD_A_NODE, "quiet"), width, 2)
    if len(regions) == 1:
        return _draw_strip(scene, regions[0], width)

    label_width = min(width // 4, max(len("lag 10 min"), *(render_plain(each.name).cell_len for each in regions))) + 2
    lines = []
    for region in regions:
        labels = [
            render_plain(region.name, "bad" if _is_unreachable(region) else "strong"),
            _describe_lag(scene, region),
        ]
        strip = _draw_strip(scene, region, width - label_width)
        lines += place_side_by_side(fill_block(labels, label_width, 2), fill_block(strip, width - label_width, 2))
    return lines


def _describe_lag(scene: Scene, region: Region) -> Text:
    if region.name == members.find_own_region(scene.cluster):
        return render_plain("here", "quiet")
    if _is_unreachable(region):
        return render_plain("no answer", "bad")
    return render_plain("" if region.lag_s is None else f"lag {format_duration(region.lag_s)}", "quiet")


# ---- the strip of slots


def _draw_strip(scene: Scene, region: Region, width: int) -> Lines:
    """Draw the slots of a region by their usual owners, and a line that names who has them."""
    selected = _get_selected_node(scene)
    shares = members.divide_slots(scene.snapshot, region.name, without=selected.id if selected else "")
    if _is_unreachable(region) and not any(share.holder for share in shares):
        return [render_plain(UNKNOWN_SLOTS * width, "quiet"), render_plain(describe_takeover(region) or "", "warn")]

    strip = Text()
    labels = Text()
    total = sum(share.slots for share in shares)
    passed = 0
    for index, share in enumerate(shares):
        passed += share.slots
        cells = round(passed / total * width) - strip.cell_len
        is_last_of_owner = index + 1 < len(shares) and shares[index + 1].owner != share.owner
        gap = 1 if is_last_of_owner and cells > 1 else 0

        if not share.holder:
            strip.append(UNKNOWN_SLOTS * (cells - gap), "quiet")
        else:
            character = OWN_SLOTS if share.holder == share.owner else MOVED_SLOTS
            strip.append(character * (cells - gap), f"fill.{scene.colours.get(share.holder, 'idle')}")
        strip.append(" " * gap)
        labels.append_text(fit_text(choose_fitting(_list_share_labels(scene, share), cells - 1), cells))
    return [strip, labels]


def _list_share_labels(scene: Scene, share: SlotShare) -> list[Text]:
    """List the labels of a part of the strip, from the longest to the shortest."""
    names = scene.snapshot.node_names
    if not share.holder:
        owner = f"{names[share.owner]}: " if share.owner in names else ""
        texts = (f"{owner}{format_count(share.slots, 'slot')} wait", f"{share.slots:,} wait")
        return [render_plain(text, "warn") for text in texts]

    name = scene.render_node_name(names.get(share.holder, share.holder))
    counts = [f"+{share.slots:,}"]
    if share.holder == share.owner:
        counts = [format_count(share.slots, "slot"), f"{share.slots:,}"]
    elif share.owner in names:
        counts.insert(0, f"+{share.slots:,} of {names[share.owner]}")
    return [*(join_texts([name, render_plain(count, "quiet")]) for count in counts), name]


# ---- a panel for each region


def _draw_region_panels(scene: Scene, area: Area) -> Lines:
    regions = members.list_regions(scene.cluster)
    has_link = len(regions) == 2 and area.width >= 2 * MIN_REGION_WIDTH + LINK_WIDTH
    widths = divide_evenly(area.width - (LINK_WIDTH if has_link else 0), len(regions))
    blocks = [
        _draw_region_panel(scene, region, area.resize(width=width), has_link=has_link)
        for region, width in zip(regions, widths, strict=True)
    ]
    if has_link:
        blocks.insert(1, _draw_link(scene, regions[1], area.height))
    return place_side_by_side(*blocks)


def _draw_region_panel(scene: Scene, region: Region, area: Area, *, has_link: bool) -> Lines:
    nodes = _list_nodes(scene, region)
    head = _draw_strip(scene, region, area.inner_width)
    listing = _draw_nodes(scene, nodes, area.resize(height=area.height - len(head)))
    lines = [*head, *listing.lines]

    rate = sum(read_row_rate(node.load) for node in nodes)
    note = Text.assemble(format_number(rate), (" rows/s", "quiet"))
    panel = listing.build_panel(
        render_title(f"Region {region.name}", _count_answering(scene, nodes, region.nodes)),
        selected=[line + len(head) for line in listing.selected],
        footer=_describe_preview(scene) if listing.selected else Text(),
        more=Text() if has_link else _describe_lag(scene, region),
        age=scene.describe_age("overview"),
    )
    if not _is_unreachable(region):
        return draw_panel(panel._replace(lines=lines, note=note), area)

    if times := [last.at for node in nodes if (last := scene.snapshot.last_loads.get(node.id))]:
        at = format_clock_time(max(times), scene.mesh_time)
        lines.append(render_plain(f"These are the last known values, from {at}.", "quiet"))
    return draw_panel(panel._replace(lines=lines, border="bad"), area)


def _draw_link(scene: Scene, region: Region, height: int) -> Lines:
    """Draw the link between the answering node's region and this other one."""
    if _is_unreachable(region):
        since = f"for {scene.format_time_since(parse_time(region.since))}" if region.since else ""
        half = "╌" * (LINK_WIDTH // 2 - 2)
        texts = [
            render_plain("unreachable", "bad"),
            render_plain(since, "quiet"),
            render_plain(f"{half} ✗ {half}╌", "bad"),
            *_draw_takeover(scene, region),
        ]
    else:
        lag = "unknown" if region.lag_s is None else format_duration(region.lag_s)
        arrow = render_plain(f"◀{'─' * (LINK_WIDTH - 2)}▶", "fill.good")
        texts = [Text(), render_plain("connected", "good"), arrow, render_plain("lag of copies", "quiet"), Text(lag)]

    if scene.describe_age("overview"):
        texts = list(map(fade_text, texts))
    lines = [*[Text()] * ((height - len(texts)) // 2), *(centre_text(text, LINK_WIDTH) for text in texts)]
    return fill_block(lines, LINK_WIDTH, height)


def _draw_takeover(scene: Scene, region: Region) -> Lines:
    if region.takeover_in_s is None or region.since is None:
        return [render_plain("no takeover" if region.since else "", "warn"), Text()]
    if not region.takeover_in_s:
        return [render_plain("tasks taken over", "warn"), Text()]

    left = max(1, round(region.takeover_in_s))
    passed = max(0.0, scene.mesh_time - parse_time(region.since))
    countdown = Text.assemble(("takeover in ", "quiet"), (format_duration(left), "warn"))
    return [countdown, render_bar(passed / (passed + left), LINK_WIDTH - 6, "warn")]


# ---- a large mesh


def _draw_bars(scene: Scene, width: int, height: int) -> Lines:
    """Draw a bar for the CPU load of each node, in one block for each region."""
    regions = members.list_regions(scene.cluster)
    colours = members.assign_region_colours(scene.cluster)
    block_height = max(1, height // len(regions))
    room = width - REGION_LABEL_WIDTH
    most = max(len(_list_nodes(scene, region)) for region in regions)

    lines: Lines = []
    for region in regions:
        nodes = sorted(_list_nodes(scene, region), key=lambda node: node.name)
        name = Text.assemble(("■ ", f"fill.{colours[region.name]}"), render_plain(region.name, "strong"))
        count = _count_answering(scene, nodes, region.nodes, is_short=True)
        labels = [spread_texts(name, count, REGION_LABEL_WIDTH - 2), Text.assemble("  ", _describe_lag(scene, region))]

        if _is_unreachable(region):
            bars = wrap_text(render_plain(describe_takeover(region) or "", "warn"), room, block_height)
        else:
            # The bars lose their gaps if they do not fit, and then continue in further rows.
            bars_height = block_height - 1 if block_height > 2 else block_height
            bars = _draw_region_bars(scene, nodes, room, bars_height, has_gaps=2 * most <= room)
        lines += place_side_by_side(
            fill_block(labels, REGION_LABEL_WIDTH, block_height), fill_block(bars, room, block_height)
        )
    return lines


def _draw_region_bars(scene: Scene, nodes: Sequence[Node], width: int, height: int, *, has_gaps: bool) -> Lines:
    rows = math.ceil(len(nodes) / width)
    if rows > height:  # the title and the table still count all nodes
        nodes = sorted(nodes, key=lambda node: members.rank_node(node, scene.cluster))[: width * height]
        rows = height

    bar_height = min(3, height // max(1, rows))
    lines: Lines = []
    for start in range(0, len(nodes), width):
        bars = [_draw_bar(scene, node, bar_height) for node in nodes[start : start + width]]
        lines += [Text(" " if has_gaps else "").join(cells) for cells in zip(*bars, strict=True)]
    return lines


def _draw_bar(scene: Scene, node: Node, height: int) -> Lines:
    state = members.choose_state(node, scene.cluster)
    if "cpu" not in node.load:
        mark = {"dead": ("✗", "bad"), "silent": ("?", "warn")}.get(state, ("·", "quiet"))
        return [*[Text(" ")] * (height - 1), Text.assemble(mark)]

    colour = str(scene.colours[node.id])
    if state in ("draining", "paused"):
        colour = "held"
    elif state != "alive" or members.is_disk_low(node) or node.load["cpu"] >= members.HIGH_CPU_SHARE:
        colour = "warn"
    return draw_stacks([Stack([(colour, max(node.load["cpu"], 0.01))])], 1.0, height)


# ---- the table of nodes


def _draw_nodes(scene: Scene, nodes: Sequence[Node], area: Area, *, names_regions: bool = False) -> Listing:
    selected = _get_selected_node(scene)
    cursor = next((index for index, node in enumerate(nodes) if node is selected), None)
    names_regions = names_regions and len(members.list_regions(scene.cluster)) > 1
    return draw_listing(
        _COLUMNS, nodes, lambda node: _build_row(scene, node, names_region=names_regions), area, cursor=cursor
    )


def _build_row(scene: Scene, node: Node, *, names_region: bool) -> Row:
    colour = scene.colours[node.id]
    state = members.choose_state(node, scene.cluster)
    place = "/".join(filter(None, (node.region if names_region else "", node.zone)))
    head = [Text.assemble(("■ ", f"fill.{colour}"), scene.render_node_name(node.name)), render_state(state)]

    last = scene.snapshot.last_loads.get(node.id)
    is_current = members.is_answering(node, scene.cluster)
    if not is_current and (state == "dead" or last is None):
        return Row(head, render_plain(_explain_absence(scene, node, state), "quiet"))

    load = node.load if is_current or last is None else last.load

    def render_figure(text: str, style: str = "") -> Text:
        return render_plain(text, style if is_current else "quiet")

    def render_count(name: str, style: str = "") -> Text:
        if name not in load:
            return Text()
        return render_figure(format_number(load[name]), style if load[name] else "")

    def render_size(name: str, style: str = "") -> Text:
        return render_figure(format_size(load[name]), style) if name in load else Text()

    def draw_cpu(width: int) -> Text:
        share = render_figure(f"{load['cpu']:4.0%}", "warn" if load["cpu"] >= members.HIGH_CPU_SHARE else "")
        fill = str(colour) if is_current else "idle"
        bar = render_bar(load["cpu"], width - 5, fill) if width >= 9 else ""
        return join_texts([bar, share])

    return Row(
        [
            *head,
            render_plain(place, "quiet"),
            draw_cpu if "cpu" in load else Text(),
            render_size("rss"),
            render_size("disk_free", "warn" if members.is_disk_low(node) else ""),
            render_plain(format_number(node.slots) if is_current else ""),
            render_count("running"),
            render_count("queued"),
            render_count("failed_jobs", "bad"),
            render_figure(format_number(read_row_rate(load))),
            render_plain(members.describe_remarks(node) if is_current else "", "warn"),
        ]
    )


def _explain_absence(scene: Scene, node: Node, state: str) -> str:
    if state != "dead":
        return "it may still be working"
    since = f"since {format_clock_time(parse_time(node.since), scene.mesh_time)}" if node.since else ""
    heirs = members.find_heirs(scene.snapshot.placements, node.id)
    moved = f"its {format_count(sum(heirs.values()), 'slot')} have moved" if heirs else ""
    if heirs and not members.is_large_mesh(scene.cluster):
        moved += " (dashed)"
    return "; ".join(filter(None, (since, moved)))
