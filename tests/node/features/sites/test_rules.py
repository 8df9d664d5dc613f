"""The names of streams with which a site could get around the rules of its task."""

from typing import Any

import msgspec
import pytest

from collect_node.plugin import Batch, Permanent
from collect_node.schema.spec import TaskSpec
from node.execution.host.buffer_sink import encode_parts
from node.execution.remote.deliveries import SiteRun
from node.features.sites.jobs.rules import SiteRules
from plugins.catalog.registry import Registry
from plugins.shared.encoding.batches import decode_site_batch

REGISTRY = Registry.from_entry_points()
TILL = {"plugin": "sql", "connection": "till"}


def build_rules(source: dict[str, Any], **more: Any) -> SiteRules:
    task = {"source": source, "sink": [{"plugin": "sql", "table": "{stream}"}], **more}
    return SiteRules(msgspec.convert(task, TaskSpec), REGISTRY)


def test_a_stream_cannot_be_named_like_a_placeholder() -> None:
    """The sink would replace it by the stream of each batch, which may be an excluded one."""
    rules = build_rules(TILL | {"exclude": ["payroll"]})
    rules.check_run(SiteRun(stream="sales"))
    with pytest.raises(Permanent, match="brace"):
        rules.check_run(SiteRun(stream="{stream}"))


def test_a_schema_policy_holds_for_the_stream_in_another_case() -> None:
    policy = {"plugin": "schema", "new_fields": "freeze", "fields": ["id"], "stream": "sales"}
    with pytest.raises(Permanent, match="extra"):
        build_rules(TILL, transform=[policy]).check_batch(SiteRun(stream="SALES"), Batch("", [{"extra": 1}], 0, 1))


def test_a_program_gets_the_stream_that_was_checked() -> None:
    rules = build_rules(TILL | {"table": "sales"}, sink=[{"plugin": "singer", "program": "target"}])
    assert rules.name_stream(SiteRun(), Batch("payroll", [{"id": 1}], 0, 1)).stream == "sales"


def test_a_site_splits_sparse_records_until_the_receiver_takes_them() -> None:
    records = [{"id": at, f"f{at % 1000}": 1} for at in range(3000)]
    parts = [decode_site_batch(encoded, 1)[0] for encoded, _ in encode_parts(Batch("", records, 0, 1))]
    assert len(parts) > 1
    assert [record for part in parts for record in part.records] == records


@pytest.mark.parametrize("removal", [{"tables": ["sales"]}, {"exclude": ["stock"]}])
def test_a_table_that_an_edit_has_removed_is_still_delivered(removal: dict[str, Any]) -> None:
    source = {"plugin": "postgresql-changes", "tables": ["sales", "stock"]}
    sink = [{"plugin": "sql", "table": "{stream}"}]
    before = msgspec.convert({"source": source, "sink": sink}, TaskSpec)
    after = msgspec.convert({"source": source | removal, "sink": sink}, TaskSpec)
    rules = SiteRules(after, REGISTRY, [before])
    rules.check_batch(SiteRun(), Batch("stock", [{"id": 1}], 0, 1))
    with pytest.raises(Permanent, match="payroll"):
        rules.check_batch(SiteRun(), Batch("payroll", [{"id": 1}], 0, 1))
    with pytest.raises(Permanent, match="add it to the task again"):
        SiteRules(after, REGISTRY).check_batch(SiteRun(), Batch("stock", [{"id": 1}], 0, 1))
