"""Leases that need a majority of a slot's replicas.

They serve two purposes. Tasks with `on_partition = "pause"` must never run on both sides of a network partition.
Users and plugins take named locks.

- `quorum`: one node's part in all leases; ties the files below together
- `electorate`: which nodes vote, also while members change
- `resignations`: which stopping nodes give up their vote
- `voter`: what this node has promised and granted as a voter
- `request`: one request to the voters, from the first question to its result
- `holder`: the slot leases that this node holds as a steward
- `permit`: which jobs an executor may run under a slot lease, and until when

`node.runtime.promises` stores the promises, `node.runtime.locks` offers locks to the API and to plugins.
May import `gossip`, `sharding`, `state.replication.messages` and `node.core.protocol`.

Theory of operation
-------------------
A lease has a name and a slot. The slot's replicas are its voters. For each name a voter stores the largest token that
it has promised, and the token to which it has granted the lease. A token is `(epoch, writer, boot)`. To take a lease,
a node needs a strict majority of the voters to grant it a token with an epoch above all that they have seen. To renew
the lease, it has the same token granted again.

Invariant (I3): no two writers hold a lease at the same time, no two ever hold it with the same epoch, and the epochs
of a lease only grow. `tests/node/core/quorum/explorer.py` checks this under loss, duplication and reordering of
messages, crashes, clock drift, and changes of the electorate.

Voters
- A voter answers only when its promise is on disk.
- It refuses an epoch that is not above its promise, even an equal epoch of another writer. While its grant may still
  be in force, it refuses every other writer.
- It forgets a lock that has certainly been free for an hour. Otherwise a stream of new lock names would fill the memory
  and the messages between voters. It keeps the largest epoch of all forgotten locks and grants locks only epochs
  above that. So the epochs of a lock may skip numbers, but they only grow.

Time
- The holder counts from when it *sent* the request, and stops at `sent + ttl - margin`.
- A voter waits for `ttl + margin` after its last grant. After a restart it waits that long from the restart.
- The margin is 2/15 of the ttl. It covers clocks that drift by 1 % against each other, and the time that a stop
  takes.

Electorates
- The voters of a slot are its replicas in its home region. The copy in another region has no vote. If a region has no
  members at all, members of all regions replicate its slots and vote on them.
- An electorate is a set of members with weights and zones. It determines the voters of every slot. A member leaves
  the electorate when it is drained (weight 0), when it resigns, or when an operator forgets or revokes it. A dead or
  unreachable member stays. So each side of a partition keeps counting the other side, however long the partition lasts.
- A node adds a new electorate alongside the old ones. Each answer names the electorates that the voter knows. A request
  needs a majority in *each* electorate that any answer has named.
- A node drops the old electorates when every member of all of them has confirmed the newest one and sent its
  promises.
- It does not wait for nodes that were forgotten, or that were drained and have left. Their promises are known,
  because every other majority includes one of the nodes that made them. This fails if a majority of a slot's voters
  is forgotten before they have answered. Then nobody votes for the length of a slot lease, and everything else that
  these voters had granted or promised is lost.
- A node that is new or has lost its file is *unsettled*: it does not vote until it has heard from all other members.
  At least one of them must have voted before. If no member has ever voted, all begin when they have heard from each
  other and no new member has appeared for a while. The node that founds a mesh begins at once.
- Being alone never makes a node the founder, because it may only be cut off. A founder has made the key itself, was
  the first to use a new key, or was appointed by an operator; see `node.mesh.membership.founding`.

Hashes in place of lists
- Each member asks every other to confirm a change. With lists of all members in these messages, the traffic of a node
  would grow with the square of the mesh. So they carry hashes (`ElectorateDigest`).
- An answer counts only if the receiver knows all its hashes, and then exactly as its lists would. Otherwise it counts
  as lost, so the rules above are unchanged. A query needs only the hash of the newest electorate to be answered.
- If an answer has an unknown hash, or shows that its sender may lack news, the query is repeated with lists. The
  answer to that has lists too, unless they add nothing. `QueryPacer` limits such queries, and all repeated ones.
- The promises are not hashed. Each confirmation carries all locks of the last hour, and the leases of all slots with
  tasks that pause. So the traffic of a change grows with the members times these leases.

Adding a node while another is absent
- A change cannot be confirmed while a member is dead, suspected or stopped. New members would count toward the
  majorities of the new electorate, but could not vote. So a settled node admits no member until the absent ones are
  back or forgotten. Drains and resignations still add electorates, without the new members.
- This is safe whatever gossip says, because I3 does not depend on which electorates are added, or when. It depends on
  how old ones are dropped.
- An unsettled node asks with the electorates that a settled member sent it last. This is as safe as a delayed request
  of that member. A proposer keeps no promises, and only settled voters grant. If an electorate has been replaced,
  each of its majorities includes a voter that names a later one, and the request then needs a majority there too.
- A voter omits its electorates if the request has their hashes. So a request has the hashes of the electorates that
  its round counts, never those that its node has built.
- If a member dies during the second or so that a change takes, the new electorate stays in force. Slots whose voters
  include both that member and a new one have no majority until it is back or forgotten.

Resignations
- A node that announces `Meta.stopping` is *resigning*. All nodes add an electorate without it at once, if its region
  keeps three voters. It exits when all members have dropped the old electorates.
- If its vote is still needed, it exits as a voter, and leaves the electorate when another node joins. That change
  needs no confirmation from it, unless the nodes that cannot confirm are a majority of some slot's voters. To judge
  that, a node adopts the old electorates of others in which a resigning node votes.
- A member that completes the change marks the node as *resigned*. Others then fetch its promises from that member.
- A resigned node is not *forgotten*. Forgetting may lose promises, and names no boot: a node that returns with an old
  list would take the vote from a node that has restarted since, and is only cut off.
- `tests/sim/replacement.py` checks I3 while all hosts are replaced.

Tasks that pause
- A steward leases shards of a task with `on_partition = "pause"` only while it holds the slot's lease.
- An executor asks the steward how much time is left on the lease, and names its jobs. It counts that time from when
  it asked, and stops on its own before the time runs out. If a job was leased to another node while the executor was
  unreachable, the job does not start.
- When a steward loses contact with an executor, it waits until the time granted to that executor has passed. Only
  then does it lease the jobs again, even if the executor is back earlier: it may not know of the change yet. A
  steward that gave up a slot and got it back waits like this for all its executors.

A lease is not a fence. A process that freezes during a write finishes the write when it wakes. Only the resource
itself can prevent that, by refusing tokens below the largest one it has seen. The sinks do so with a compare-and-set.
"""
