"""The notice that rows which an interrupted run has stored would be stored again."""

from collect_node._plugin.notices import Notice
from collect_node._plugin.outcomes import DISMISSIBLE

REPEATED_RUN = DISMISSIBLE.setdefault(
    "repeated-run", Notice("repeated-run", summary="the rows of an interrupted run are stored again", effect="doubt")
)
