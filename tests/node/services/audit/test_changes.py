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


def test_no_value_of_a_request_is_logged_whatever_its_name() -> None:
    request = {"url": "items?q=a 4711", "params": {"a": 4711, "b": ["4711"]}, "headers": {"Team": "4711"}}
    source = {**request, "parent": [request], "body": "a=4711", "path": "rows.csv?a=4711"}
    changes = diff_for_audit(None, {"source": source})
    assert changes["/source/params/a"] == (None, "***")
    assert "4711" not in str(changes)
