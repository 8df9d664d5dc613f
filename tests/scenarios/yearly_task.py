"""A task that is scheduled once a year, so that it stays in the mesh while a test runs."""

YEARLY_TASK = {
    "schedule": "0 3 1 6 *",
    "source": {"plugin": "http", "url": "https://example.org/"},
    "sink": {"plugin": "discard"},
}
