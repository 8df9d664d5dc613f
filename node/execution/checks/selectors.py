"""Warns of a selector that matches nothing in any of the web pages of a task's targets. Some may lack a match."""

from collect_node._plugin.notices import as_warning
from collect_node._plugin.remedies import Phrase
from node.core.protocol.run_notes import MATCHED, TRIED
from node.execution.checks.subjects import FinishedRun
from state.facts import merge_fields


def warn_of_unmatched_selectors(run: FinishedRun) -> None:
    job = run.plugins.info.job
    if job.replay or job.results is None:  # a replay reads only a few of the pages
        return

    selectors = merge_fields(job.results.selectors, run.counts.fields)
    for selector in selectors.get(TRIED, ()):
        if selector not in selectors.get(MATCHED, ()):
            run.plugins.notices.report(
                as_warning(f"the selector {selector} finds nothing in any page; see {Phrase('preview')}")
            )
