"""The features that the previous release would misread. A mesh refuses them until all its nodes are upgraded.

`make upgrade-test` tries each of them. A feature that calls `require_upgraded_mesh` adds one line to `NEW_FEATURES`.
After a release, raise `PREVIOUS_VERSION` and empty the list.
"""

from typing import Any, NamedTuple

PREVIOUS_VERSION = "3.4.0"
PLAIN_TASK = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
PROXY = "office"
API = {"plugin": "http", "url": "http://127.0.0.1:9/"}
ACCEPT = {"status": 200, "action": "accept"}


class NewFeature(NamedTuple):
    """`pointer`: what the refusal names. `settings`: the keys that it adds to `PLAIN_TASK`, or replaces there."""

    pointer: str
    settings: dict[str, Any]


NEW_FEATURES = [
    NewFeature("/source/proxy", {"source": API | {"proxy": PROXY}}),
    NewFeature("/source/encoding", {"source": API | {"encoding": "gbk"}}),
    NewFeature("/source/timezone", {"source": API | {"timezone": "+08:00"}}),
    NewFeature("/sink", {"sink": API | {"response_actions": [ACCEPT]}}),
    NewFeature("/source/params/day", {"source": API | {"params": {"day": "{due-1d:%F}"}}}),
    NewFeature("/schedule", {"schedule": "@yearly"}),
    NewFeature("/description", {"description": "每日订单"}),
]
