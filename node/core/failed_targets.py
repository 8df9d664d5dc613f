"""Describes the failed targets of a task whose targets form one result. They are stored as dead letters."""

from collect_node._plugin.faults import Fault
from collect_node.schema.targets import TargetItem
from node.core.task_view import TaskReader
from node.spec.targets import FAILED_MARK, is_failed_entry


def describe_failed_targets(reader: TaskReader) -> list[TargetItem]:
    """List each failed target of a task once, without the values that the task hides."""
    failed = {}
    for letter in reader.list_dead_letters():
        if is_failed_entry(letter.record):
            entry = {name: value for name, value in letter.record.items() if name != FAILED_MARK}
            name = str(letter.record[FAILED_MARK])
            item = TargetItem(id=name, state="failed", error=letter.reason, fault=Fault(code=letter.code), entry=entry)
            failed[str(letter.record)] = item
    return list(failed.values())
