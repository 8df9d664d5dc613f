"""Builds entries of the audit log."""

from collect_node.schema.access import AuditEntry

DAY = 86_400.0


def make_entry(number: int) -> AuditEntry:
    return AuditEntry(at=f"{number:04d}", who="ci", address="::1", operation="act", on=f"/{number}", status=200)
