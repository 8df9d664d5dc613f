"""Version 3.0.0 has stored its default `retry` in the task of each copy. That is no edit by the user."""

import msgspec
import pytest

from collect_node.schema.spec import Retry
from node.commands.copy.starter import _has_other_settings
from node.spec.effective import EffectiveSpec, decode_spec

STORED = b"""{
    "source": {"plugin": "sql", "url": "sqlite:shop.db"},
    "sink": [{"plugin": "sqlite", "path": "orders.db", "table": "{stream}"}],
    "retry": {"attempts": 5}
}"""


@pytest.mark.parametrize(("retry", "is_edit"), [(Retry(), False), (Retry(attempts=7), True)])
def test_only_a_stated_retry_is_an_edit(retry, is_edit):
    spec = decode_spec(STORED)
    stored = EffectiveSpec(
        raw=STORED, submitted=STORED, spec=spec, priority=spec.priority, limits=spec.limits, retry=spec.retry
    )
    assert _has_other_settings(stored, msgspec.structs.replace(spec, retry=retry)) == is_edit
