"""Stores what is known about tasks: one replicated ledger for each slot.

    facts        the facts of a ledger: keys, values and their encoding
    commands     the commands that change a task: pause, retry, replace and others
    envelope     the unit that is logged, sent and applied; splits lists into messages of a limited size
    document     one segment of a ledger as a CRDT document. Only this file imports pycrdt
    ledger       one slot's ledger: writes, applies and compacts facts
    index        finds the facts about a submission, a task or a run
    entries      the records that the index fills
    merge        computes the state of a task from all its facts
    coverage     arithmetic of ranges: gaps and overlaps
    summaries    decides which facts of old runs a summary replaces
    snapshot     what is left of a ledger after compaction
    replay       rebuilds the ledgers from the log at start
    replication  keeps the replicas of a slot equal
    storage      the log and the archive on disk. Only this folder does I/O

Theory. A replica writes facts into its own segment of a ledger and sends them as an envelope: `(segment,
author, sequence, update)`. Other replicas apply an author's envelopes in order and relay them unchanged. An
author is one boot of one node. It is part of every key that it writes, so no two authors write the same key and
merging needs no choice: a ledger is the union of what its authors wrote, and replicas with the same envelopes
have the same content.

Authors may still disagree, for example about which node ran a shard. Such conflicts are resolved when the facts
are *read*, by the pure functions in `merge`. Most facts never change. The others are overwritten only by their author,
and the later value wins.

Invariants: a replica applies an author's envelopes of a slot in order and without gaps (`Ledger.apply_envelope`). An
author never reuses a sequence number. An update has at most 1 MiB and no nested values (`document.parse_update`).

Compaction (`Ledger.compact`). A replica holds the envelopes `1..head` of each author, so the heads determine
its content. Therefore any replica may compact its ledger alone, at any time. The facts of finished submissions move
to the archive (`storage.archive`), the other keys keep their newest value, and the documents and the log before
that point are deleted. A replica that lacks envelopes from before the compaction gets the snapshot instead. It takes
the facts of each author for which the snapshot is ahead, and drops the submissions that the sender has dropped.

Late updates of compacted segments are read without the CRDT library. That is exact, because each key has one
author whose updates arrive in order. One check is lost: whether such an update continues at its author's clock.
So a compacted replica may accept an update of a faulty author that another replica refuses. The other replica
gets that author's facts with the next snapshot; facts of other authors are never affected.

Compaction does not copy live facts forward into new segments, because all replicas would have to agree when such a
copy is complete, and the copies would need a second numbering. A snapshot needs no agreement, and the same digests
still compare replicas. `python -m tests.tools.soak` measures memory, log and archive over the number of tasks.

The history of a task. Compaction also *packs* each ended run but the newest: its facts stay in memory only in their
stored form (`entries.RunHistory`). What a new run needs from the earlier ones, such as the cursor, is cached
(`merge.fold_runs`). So the cost of a run does not grow with the number of kept runs. All runs are read again only after
a restart, a takeover, a pruning or a late fact. Two things do grow with the age of a task: runs that have stored or
replayed dead letters stay decoded, and commands, such as each `collect run`, are never pruned.

The folder imports `gossip`, `sharding`, pycrdt, pyroaring, msgspec, xxhash and the standard library.
"""
