"""Decides how a run begins in one table: it resumes, continues, reloads, starts over, or is refused.

- `facts`: the input: what the user has asked for, what earlier runs have left, and what the sink holds
- `answers`: the output: an action, its reason, and the generation in which the run writes
- `decide`: `decide_start`, the only place that gets from one to the other

A command, a task and a target keep their past in different places, so each gathers the facts in its own way. The rules
do not know who is asking. To handle a new situation, add a fact and a rule here; the callers only carry out the answer.

    `collect copy`                     node.copy.start_facts
    a table of a task or of a target   node.execution.jobs.stream_starts
    what only a target has             node.targets.starts, and node.targets.logs for a change stream
    a task with a single table         node.core.scheduling.run_start
    any of them, with the source open  node.execution.checks.replaced_server
    any of them, with the sink open    node.execution.pipeline.lost_rows

Whether the user must confirm a start is a separate question, which `node.spec.write_modes` answers.
"""
