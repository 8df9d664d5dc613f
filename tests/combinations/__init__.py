"""The test of combinations. Features that are right alone can be wrong where two of them meet.

A *case* is a task that is put together from parts, and a history of events. After each step, the sink must hold what a
model in plain SQL says. The only other right outcomes are a refusal at submit, and a table that stops with its earlier
rows intact. Both are right only where `outcomes` lists them. The other tables of a change stream must go on.

- `sources`, `sinks`, `transforms`: the plugins. A new one joins by a line in the table at the end of its module.
- `cases`: the parts and their values. `plan`: the cases that cover every pair of values.
- `model`: what the sink must hold. `outcomes`: which cases are refused, and which may stop.
- `mesh`: the nodes. `driver`: runs the task of a case. `history`: the events.
- `rounds`: plays several cases side by side. `destinations`, `source_changes`: the tables and changes of some tests.
- `days`, `test_days`: the write modes of `collect copy`, and the events of its second day under cron.
- `test_due`: the write modes that keep other days, for a task that uses `{due}`.
- `test_migrations`: the same sources with `collect migrate`, which has no task.
- `test_handover`: the same histories for a task that continues a `collect copy`.
- `test_targets`: the same histories for one of two targets, and for the source `python`.
- `api`, `test_apis`: the same histories for a REST API.
- `paged_api`, `test_pages`: an API whose pages are short, overlap, shift or are refused.
- `test_rare_values`: the same histories for further sources and events, and for merged tables.
- `test_batches`: the same parts and model for many small tasks that fill one table.
- `test_small_tasks`: generated small tasks end the same in a batch as alone.
- `test_kafka`: their change streams through a topic into a mirror, which takes two tasks.
"""
