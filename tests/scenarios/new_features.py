"""The features that the previous release would misread. A mesh refuses them until all its nodes are upgraded.

`make upgrade-test` tries each of them. A feature that calls `require_upgraded_mesh` adds one line to `NEW_FEATURES`.
After a release, raise `PREVIOUS_VERSION` and empty the list.
"""

from typing import Any, NamedTuple

PREVIOUS_VERSION = "3.2.0"
PLAIN_TASK = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}


class NewFeature(NamedTuple):
    """`pointer`: what the refusal names. `settings`: the keys that it adds to `PLAIN_TASK`, or replaces there."""

    pointer: str
    settings: dict[str, Any]


NEW_FEATURES = [
    NewFeature("/data_timezone", {"data_timezone": "Asia/Shanghai"}),
    NewFeature("/expect/hold_deletes_percent", {"expect": {"hold_deletes_percent": 90}}),
    NewFeature("/batch", {"batch": "nightly"}),
    NewFeature("/schedule", {"schedule": "2020-01-01T00:00Z"}),
    NewFeature("/after_batch", {"after_batch": "nightly"}),
]
