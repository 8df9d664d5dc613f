"""Is put on the `PYTHONPATH` of nodes; see `tests.bench.small_tasks.calls`."""
