"""The data that nodes exchange, and what the core asks of the runtime. No decisions are made here.

- `messages`: all messages between nodes, and their encoding
- `jobs`: `Job` and `JobReport`: what a steward asks of an executor, and what the executor answers
- `run_policy`: what differs between a run of a task and a run of `collect copy`
- `wire`: the arrays in which jobs and reports travel between nodes
- `streams`: narrows a job to one stream
- `run_notes`: how jobs report their choices and the fields that are null in every row, and the notes about them
- `leases`: questions and answers about majority leases, and what a voter stores
- `effects`: what the core asks the runtime to do

May import `sharding`, `state.replication.messages` and `collect_node.plugin`.
"""
