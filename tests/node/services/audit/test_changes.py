"""The audit log says what changed, and holds no credentials."""

from node.services.audit.journal import diff_for_audit


def test_changed_values_are_logged_without_credentials() -> None:
    before = {"priority": 5, "mode": "full"}
    source = {"url": "https://me:p@ss@example.com/a?key=k", "headers": {"Authorization": "Bearer x"}}
    assert diff_for_audit(before, {**before, "priority": 9, "source": source}) == {
        "/priority": (5, 9),
        "/source/url": (None, "https://***@example.com/a?***"),
        "/source/headers/Authorization": (None, "***"),
    }
