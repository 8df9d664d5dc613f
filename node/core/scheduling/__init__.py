"""Plans runs, leases their shards to nodes, and records the results.

The steward of a slot schedules its tasks. It leases jobs to executors: the nodes that run them, itself included.

- `steward`: decides what to do next for each slot and task of this node
- `handover`: offers slots to other nodes, once their jobs have stopped
- `state`: what the parts of a steward share: slots, live tasks, timers, facts to write
- `task`, `run`, `shards`: a live task, its current run, and the run's shards
- `bound_names`: the tables and columns that runs have found or held back
- `streams`, `stream_state`: when each of several streams is published; its cursor and state
- `timing`: the rate limit and the retry delay of a shard; the measured speed of a run and of a node
- `run_start`: what a new run starts from: the cursor, the gaps, or the run that it retries
- `due_times`: when a run was due, and which due times are still missing
- `suspensions`: the periods in which a task was paused, which it does not make up by default
- `definitions`, `restarts`: a run keeps its definition, or a successor takes its place
- `dependencies`: when `after` starts a run
- `past`: what an executor needs to know of earlier runs to check the sinks
- `pruning`: which old runs are removed, and what is kept of them
- `queue`: which waiting work is next: fair shares between tenants, priorities, bulk groups
- `places`: how many short jobs a node runs at once
- `rate_queues`: where small tasks wait for their `rate_key`, by priority and without occupying a node
- `circuit_breaker`: when a failing server is checked, probed and given up; task batches and lists share it
- `closed_keys`: which task probes a closed key
- `server_keys`, `failure_streaks`, `outages`: the keys of a task's servers, when they close, and how a backlog waits
- `health_checks`: tells a run of bad ids from an outage, by repeating a GET that has worked
- `bulk_commands`: pauses, cancels, fails or reprioritises the tasks of a bulk group together
- `flows`: a share of jobs for work that would otherwise queue behind an unrelated slow server
- `eligibility`: whether a node can run a task, and why not
- `sides`: splits the needs of a task into those of its source and of each sink, which may run on different nodes
- `eligible_nodes`: applies `eligibility` and `sides` to the live nodes, and explains why a task has none
- `readiness`: a run waits until its steward has caught up, or holds the majority lease of the slot
- `balancing`: the credit of each node, and which of the eligible ones gets the next lease
- `leasing`: takes the next waiting work, builds its jobs, and leases them to executors
- `reclaiming`: revokes leases, and finds lost leases
- `results`: turns the reports of executors into facts: progress, retries, the end of a run; counts them by tenant
- `retries`: whether a failed shard gets another attempt, and when
- `fault_hosts`: on which host an error arose, and whether a job has worked there
- `avoidance`, `endpoints`: keep jobs away from a host on which they fail, until it is repaired
- `quarantine`: pauses or fails a task that keeps hanging or crashing its worker process
- `dead_letters`: records that were set aside, and their replay
- `executor`: which leased jobs this node runs

`sharding.ownership` decides which node is the steward of a slot and which regions are dead.
May import `gossip`, `sharding`, `state`, `plugins`, `collect_node.schema`, `node.spec`, `node.core.protocol` and
`node.core.quorum`.

Runs
- A run goes through plan, shards and publish. It ends as succeeded, partial, failed or cancelled. Each step is a job.
- The run of an unsharded source needs no plan: one `solo` job reads everything and publishes it. But a run over a
  range is always planned, because the plan says what the run covers.
- If the task has `[[steps]]`, one more job runs them after everything is published. The run stays open until then, but
  its cursor has moved. So a retry of a run that failed there runs only that job.
- A run is partial if it set records aside. A replay of dead letters is partial while any dead letter of the task is
  left.
- Each of several streams is published as soon as its shards are done. The run is partial if some of them failed.
- Each run belongs to a generation; see docs/internals/sink-state.md.
- The positions in the ledger are hints. The end of a shard or run in the ledger is final.
- If the job that publishes finds that a sink has lost finished shards, the steward runs them again.

Stewards
- The steward is the node with the largest claim in the slot's ledger, while it is ready and alive or suspect. When it
  has been dead for the takeover delay, the first ready live replica takes over.
- A steward writes its claim before it leases the first job. The claim's `(epoch, node, boot)` is the token of its
  leases.
- A slot goes back to a preferred replica when that replica is stable and has all of the steward's data. The more
  often a node has died, the longer it must be alive to be stable.
- Before a steward hands over a slot, it lets the jobs of that slot end their open calls, and records their positions.
- If a node claims a slot while it is cut off from most of the slot's replicas, the previous steward claims the slot
  again, once for each return of that node.
- A drained node is a replica of no slot. It hands over all its slots, and may stop when other disks hold its copies.

Leases
- A plan must be durable, on two disks if there are two, before a shard of it is leased. If a run has two plans, the
  one with the lower token counts, so all stewards lease the same shards. If both sides of a partition plan the run,
  they agree through the sink: the plan that reached it first counts.
- A lease ends with a final report, with the death of the executor, or when the executor no longer has the job.
- Executors tell the steward which jobs they have. If a job has no lease any more, because its executor was presumed
  dead, the steward leases it there again, or stops it.
- A steward leases small tasks as a `JobBundle`. They go in small leases to the nodes with the most free places. A job
  is never taken back to even out the load, because its request may have been sent.
- The data is protected by the sink's compare-and-set, not by anything that a steward believes. A wrong steward only
  costs time.
- A task with `on_partition = "pause"` is leased only while the steward holds the slot's majority lease
  (`node.core.quorum`). So is a task that `prefers_majority`, but only in a home region with three or more voters.
- The shards that may run at once share the task's rate evenly. When a shard ends, the others get its share, and the
  steward tells their executors (`Rates`). A shard that waits for its next attempt keeps its share. So the running
  shards stay within the task's rate, unless a `Rates` message is lost: it is sent only once.

Regions
- A task runs in the region of its steward, unless its spec names a region or nodes.
- When a region has been dead for its takeover time, the nodes with the copies steward its slots, under newer tokens.
  They run the tasks that are not pinned to the region. They run those that state `on_partition = "pause"`
  only when the home region has no voters left, because all its nodes were forgotten.
- When the region returns, the ledgers merge, and its slots are handed back, as they are to any preferred replica. A
  region that was only cut off claims its slots again at once.
"""
