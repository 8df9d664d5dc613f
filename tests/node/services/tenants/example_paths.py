"""Fills in the parameters of an API route, to get a path that a test can request."""

import re

from node.api.route import Route


def make_example_path(route: Route, **parts: str) -> str:
    return re.sub(r"\{(\w+)(?::([^}]*))?\}", lambda match: match[2] or parts.get(match[1], "x"), route.path)
