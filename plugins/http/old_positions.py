"""Decodes a stored position in an API, in any form that a release has stored."""

from collect_node.plugin import Position
from plugins.http.paging import PageState


def decode_position(position: Position) -> PageState:
    """Return a copy of a stored position. Version 3.2.0 has stored some as the second item of a pair."""
    if isinstance(position, list):
        _, position = position
    return dict(position or {})
