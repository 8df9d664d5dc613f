"""A sink sums the rejected rows of a source's runs, and counts each run once."""

from collect_node._plugin.bookmarks import advance_bookmarks, decode_bookmarks
from collect_node._plugin.data import Bookmark
from collect_node.plugin import RunSummary


def test_a_run_adds_its_rejected_rows_once_or_replaces_their_number() -> None:
    text = ""
    steps = [("a", "", 2, False, 2), ("b", "a", 1, True, 3), ("b", "a", 1, True, 3), ("c", "b", 0, False, 0)]
    for run, after, rejected, adds, total in steps:
        bookmark = Bookmark(source="s", run=run, after=after, rejected=rejected, adds_rejected=adds)
        text = advance_bookmarks(text, RunSummary(task="t", run=run, bookmark=bookmark))
        assert decode_bookmarks(text)["s"].rejected == total
