"""Decides which nodes are members of the mesh, and which of them are alive.

This is SWIM with the Lifeguard extensions, written as a pure state machine: `Swim.handle(event, now) ->
effects`. Time is a parameter and randomness a `random.Random`. The folder imports msgspec and the standard
library; nothing in it waits or does I/O.

    swim          the state machine: dispatches events, messages and timers; push-pull
    probe         pings one member per interval, directly and through helpers
    claims        applies claims about other members: alive, suspect, dead, left
    suspicion     how long a suspicion lasts
    boots         decides whether to believe that a member has restarted
    local_member  this node's own entry, and its answers to accusations
    contacts      looks for seeds, and for members that were declared dead
    broadcast     the queue of gossip that rides on other packets
    core          state shared by the parts above, and the local health of this node
    table         the member list, the probe order, random samples
    timers        what is due next
    member        one member, its metadata, and which of two claims is newer
    identity      node ids and boots
    versions      protocol versions, and the rules for changing a format
    effects       events in, effects out
    messages      what nodes send to each other
    codec         packets as bytes
    config        timing, with the profiles `local`, `lan` and `wan`
    errors        what can go wrong

Failure detection. Each probe interval a node pings one other member, round robin over a shuffled list. If no
answer arrives within the probe timeout, it asks a few helpers to ping the target and repeats its own ping. If
the interval ends without an answer, the node *suspects* the target and gossips that. A suspected node refutes
by raising its own incarnation. Otherwise the suspicion expires and the node is *dead*. The more members accuse,
the sooner the suspicion expires. A node whose own probes fail (local health) or whose timers fire late gives
the others more time.

Dissemination. Gossip rides on pings and acks and is sent in gossip rounds, 4 log10(n+1) times per message.
Periodically, a push-pull with one random member repairs what gossip missed. A node announces `left` about itself; from
then on nobody probes it, suspects it or looks for it.

One faulty or malicious member cannot remove a member that answers:

- A report of a death or an accusation only starts a suspicion, which the subject can refute.
- A report that a member left needs a second reporter, unless the member itself says so.
- One message can raise an incarnation by at most 2^20.
- Each member may start only a limited number of suspicions.
- A packet from an earlier boot of its sender changes nothing, once the sender itself has spoken with a later one.

Such a member can still delay and disturb others. The remedy is to revoke its key.

Invariant (I14): only the subject raises its incarnation. A node's view of another member, ordered by
(incarnation, state), never moves backwards. Incarnations start at `boot << 32`, so a later boot wins. The
exception is a member's own packet, which corrects a boot that is only hearsay or long dead (see `boots`). If that
packet was a late one of a boot that has ended, the next claim of the running boot sets the view right again.

Invariant (I13): once all live nodes can reach each other again, they come to agree. Two halves of a mesh that
declared each other dead meet again because dead members and seeds are retried for 24 hours.

Regions. All nodes of all regions form one pool. Two pools joined by gateways would save probes across the wide
area, but a faulty gateway could misreport a whole region, and at the sizes in docs/internals/benchmarks.md one
pool costs little. The `lan` profile works for round trips up to about 0.3 s; `tests/sim/test_regions.py` runs
it with 240 ms and lost messages, without a false death. For slower links use the `wan` profile on all nodes.

Sources: Das et al. "SWIM" (DSN 2002), Dadgar et al. "Lifeguard" (DSN-W 2018), memberlist, Serf, foca.
"""
