"""Decides how a run begins in one table: it resumes, continues, reloads, starts over, or is refused.

- `inputs`: what the user has asked for, what earlier runs have left, and what the sink holds
- `answers`: the output: an action, its reason, and the generation in which the run writes
- `decide`: `decide_start`, the only function that derives the answer from the inputs

In this package, a *job* is whatever writes the table run after run: a task, one of its targets, or a *command*, which
is a repeated call of `collect copy`.

The inputs arrive at two times. `SinkInputs` are gathered in one place for commands, tasks and targets, by
`node.execution.pipeline.sink_inputs`. `PlanInputs` come from the place where the job keeps its past:

    the bookmarks and the state folder of a command   node.commands.copy.start_inputs
    the ledger of a task with several tables          node.execution.jobs.stream_starts
    the bookmark of a target                          node.features.targets.starts
    the identity of a target that follows a log       node.features.targets.logs

A task with a single table has nothing to decide when it is planned: its ledger gives the generation and the cursor.

The rules do not know who is asking. To handle a new situation, add an input and a rule here; the callers only carry out
the answer. Whether the user must confirm a start is a separate question, which `node.spec.write_modes` answers.
"""
