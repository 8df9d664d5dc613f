"""What tasks may use: places and memory on each node, and requests to a server.

    limits           the settings that limit shards and memory
    rates            the reservations of a server, over the whole mesh
    shares           how the regions divide a key, so that each goes on during a partition
    key_locks        the locks that give a node its share of a key
    permits          the requests that are open at a server, over the whole mesh
    admissions       when the tasks that wait for a server in the backlog may start
    adaptive_limit   how many permits a server gets, by its latency and errors
    allocations      permits and reservations for clients of the API
    service          joins the parts
    status           each limit with its use

Every limit is a setting, so no operation here changes a limit.
"""
