"""Reports the messages that a source which `ReadsOffsets` has lost before a run.

The run that finds a loss is partial. Later runs succeed, but the copy still lacks those messages. So they warn until
the user dismisses that one loss, or all of its kind.
"""

from msgspec.structs import replace

from collect_node._plugin.notices import as_warning
from collect_node._plugin.outcomes import LOST_MESSAGES
from node.execution.checks.rewinds import GAPS_KEY, MAX_GAPS, format_gap
from node.execution.checks.subjects import PlannedRun
from node.execution.pipeline.provenance import ALL_REWINDS, list_dismissed
from plugins.catalog.capabilities import ReadsOffsets


def check_lost_messages(run: PlannedRun) -> None:
    """Report the new gaps of the source, warn of the earlier ones, and keep both in the source state."""
    if not isinstance(run.source, ReadsOffsets):
        return
    gaps = run.source.gaps
    info = run.plugins.info
    for gap in gaps:
        run.notices.report(replace(gap.notice, table=info.stream_name).attach(gap.problem, gap.remedy))

    earlier = info.job.notes.get(GAPS_KEY) or []
    lasting = []
    if {LOST_MESSAGES.kind, ALL_REWINDS}.isdisjoint(list_dismissed(info)):
        texts = dict.fromkeys([*earlier, *map(str, gaps)])
        lasting = [text for text in texts if format_gap(info, text)][-MAX_GAPS:]

    for text in lasting:
        if text not in gaps:
            run.notices.report(as_warning(format_gap(info, text)))
    if lasting != earlier:
        run.state[GAPS_KEY] = lasting
