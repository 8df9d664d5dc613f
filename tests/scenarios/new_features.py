"""The features that the previous release would misread. A mesh refuses them until all its nodes are upgraded.

`make upgrade-test` tries each of them. A feature that calls `require_upgraded_mesh` adds one line to `NEW_FEATURES`.
After a release, raise `PREVIOUS_VERSION` and empty the list.
"""

from typing import Any, NamedTuple

PREVIOUS_VERSION = "3.3.0"
PLAIN_TASK = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
KEYED = {"rate": 5, "rate_key": "shop"}
PROXY = "office"
FUNCTION = "rows.py:read"
ACCEPT = {"status": 200, "action": "accept"}
LISTED_API = {"plugin": "http", "url": "http://127.0.0.1:9/{target.id}"}


class NewFeature(NamedTuple):
    """`pointer`: what the refusal names. `settings`: the keys that it adds to `PLAIN_TASK`, or replaces there.

    `allows_edit`: an existing task can get it.
    """

    pointer: str
    settings: dict[str, Any]
    allows_edit: bool = True


NEW_FEATURES = [
    NewFeature("/source/proxy", {"source": {"plugin": "http", "url": "http://127.0.0.1:9/", "proxy": PROXY}}),
    NewFeature("/limits/rate_key", {"source": {"plugin": "csv", "path": "http://127.0.0.1:9/a.csv"}, "limits": KEYED}),
    NewFeature("/limits/rate_key", {"source": {"plugin": "python", "function": FUNCTION}, "limits": KEYED}),
    NewFeature("/targets", {"source": LISTED_API, "targets": {"values": [{"id": "a"}]}}, allows_edit=False),
    NewFeature("/source/encoding", {"source": {"plugin": "http", "url": "http://127.0.0.1:9/a", "encoding": "gbk"}}),
    NewFeature("/source/timezone", {"source": {"plugin": "http", "url": "http://127.0.0.1:9/", "timezone": "+08:00"}}),
    NewFeature("/sink", {"sink": {"plugin": "http", "url": "http://127.0.0.1:9/", "response_actions": [ACCEPT]}}),
]
