"""The features that the previous release would misread. A mesh refuses them until all its nodes are upgraded.

`make upgrade-test` tries each of them. A gate in `node.spec.upgrade_gates` adds one line to `NEW_FEATURES`. After a
release, raise `PREVIOUS_VERSION` and empty the list.
"""

from typing import Any, NamedTuple

PREVIOUS_VERSION = "3.5.0"
PLAIN_TASK = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
API = {"plugin": "http", "url": "http://127.0.0.1:9/"}
BUCKET = {"plugin": "csv", "path": "s3://shop/orders.csv", "s3": {"endpoint": "http://127.0.0.1:9"}}
PATH_STYLE = BUCKET | {"s3": BUCKET["s3"] | {"addressing_style": "path"}}
LIST = {"source": API | {"params": {"id": "{target.id}"}}, "sink": {"plugin": "jsonl", "path": "items"}}
ITEMS = {"values": [{"id": 1}]}
URL_SECRET = "HOOK_URL"
"""The name of a secret that the mesh must have."""


class NewFeature(NamedTuple):
    """`pointer`: what the refusal names. `settings`: the keys that it adds to `PLAIN_TASK`, or replaces there."""

    pointer: str
    settings: dict[str, Any]

    def build_earlier_task(self) -> dict[str, Any]:
        """Return a task without the feature, to which an edit can add it. No edit can add targets to a task."""
        if "targets" in self.settings:
            return LIST | {"targets": ITEMS, "schedule": "manual"}
        return PLAIN_TASK


NEW_FEATURES = [
    NewFeature("/source/s3/addressing_style", {"source": PATH_STYLE}),
    NewFeature("/sink/s3/addressing_style", {"sink": PATH_STYLE}),
    NewFeature("/sink/url", {"sink": {"plugin": "http", "url": {"secret": URL_SECRET}}}),
    NewFeature("/sink/exact", {"sink": {"plugin": "csv", "path": "exact.csv", "exact": True}}),
    NewFeature("/expect/dismiss", {"expect": {"dismiss": "missing-pages"}}),
    NewFeature("/targets/version", LIST | {"targets": ITEMS | {"version": "id"}}),
    NewFeature("/targets/max_failed", LIST | {"targets": ITEMS | {"max_failed": 1}}),
]
OLD_FEATURES = [
    {"source": BUCKET},
    {"source": API | {"encoding": "gbk", "timezone": "+08:00", "params": {"day": "{due-1d:%F}"}}},
    {"sink": API | {"response_actions": [{"status": 200, "action": "accept"}]}},
    {"schedule": "@yearly", "description": "每日订单"},
]
"""Settings that were new in the previous release. An upgrade must not refuse them."""
