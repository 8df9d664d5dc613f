"""Change data capture (CDC) for any database: the part that does not depend on its log format.

    log          what a database must provide: its log, its catalogue and its table scans
    source       the base class of its source
    follower     the loop that joins the following parts
    reader       reads the log in windows
    omitted      reads the values that the log omits
    catalog      polls the catalogue, and decides which tables must be loaded or stopped
    alterations  alters a copy when the definition of its table changes
    tables       the states of the tables, and the steps between them
    loads        loads tables while the others keep streaming
    stops        stops a table that has a fault, and decides when it is tried again
    batches      collects the records of a window into batches
    progress     decides when to commit, and measures the lag
    packing      keeps the columns of a table in a checkpoint

`collect_node._plugin.changes` describes the batches that result.

One job reads the log and loads the tables, on several connections. The loads are not shards of their own, because a
page of a table and the changes of that table must reach the sink in a known order; see `loads`. With one position for
both, a single commit of the sink covers all tables, and the log is confirmed during a long load instead of after it.

May import `plugins.shared`.
"""
