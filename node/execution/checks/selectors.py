"""Stops a run if a selector matches nothing in any of the web pages of its targets. Some pages may lack a match."""

from collect_node._plugin.notices import as_note, as_warning
from collect_node._plugin.outcomes import UNMATCHED_SELECTOR
from collect_node._plugin.remedies import Phrase
from node.core.protocol.run_notes import MATCHED, TRIED
from node.execution.checks.subjects import FinishedRun
from state.facts import merge_fields


def check_selectors(run: FinishedRun) -> None:
    """Raise Doubt if a selector of items or of a field has no match."""
    info = run.plugins.info
    if info.job.replay or info.job.results is None:  # a replay reads only a few of the pages
        return

    selectors = merge_fields(info.job.results.selectors, run.counts.fields)
    may_be_empty = info.spec.expect.records == 0 and not run.counts.written
    remedy = f"correct it with the help of {Phrase('preview')}"
    for selector in selectors.get(TRIED, ()):
        if selector in selectors.get(MATCHED, ()):
            continue
        problem = f"the selector {selector} finds nothing in any page"
        if may_be_empty:
            notice = as_note(problem)
        # A sample has only a few of the pages, and a list may really have no second page.
        elif info.spec.limit or selector.startswith("follow = "):
            notice = as_warning(f"{problem}; {remedy}")
        else:
            notice = UNMATCHED_SELECTOR.attach(problem, f"{remedy}, or give the field `optional = true`")
        run.plugins.notices.report(notice)
