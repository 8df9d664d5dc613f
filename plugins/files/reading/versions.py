"""Stops a run that would store a version such as 1.10 in a column that earlier runs have made for numbers."""

import re
from collections.abc import Callable, Collection, Mapping

from collect_node._data import types
from collect_node._plugin.data import ColumnUse
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import MISREAD_NUMBERS
from collect_node._plugin.remedies import Rerun
from collect_node.plugin import CollectRequest
from plugins.files.reading.inference import are_versions

_ENDANGERED_VERSION = re.compile(r"\d+\.[1-9]\d*0", re.ASCII)


def doubt_versions(
    request: CollectRequest | None,
    texts: Mapping[str, Collection[str | None]],
    ask_for_uses: Callable[[CollectRequest, Collection[str]], Mapping[str, ColumnUse]],
) -> NoticeText | None:
    """Return the doubt, if there is one. `texts`: a sample of each column whose inferred type is text."""
    if request is None or request.replaces_rows:
        return None

    examples = {name: example for name in texts if (example := _find_endangered_version(name, texts[name]))}
    for name, use in ask_for_uses(request, examples).items():
        if use.stored and use.stored != types.TEXT and use.keeps_earlier_rows:
            version = examples[name]
            problem = f"{name}: the sink has numbers there, so the version {version} would be {version.rstrip('0')}"
            return MISREAD_NUMBERS.attach(problem, ("to store the column as text, ", Rerun()))
    return None


def _find_endangered_version(name: str, texts: Collection[str | None]) -> str | None:
    """Return a version that would be another version as a number, if the column has one."""
    if not are_versions(name, texts):
        return None
    return next((text for text in texts if text and _ENDANGERED_VERSION.fullmatch(text)), None)
