"""How fast nodes are. docs/internals/benchmarks.md has the figures, and `results_page` writes its tables.

__main__   `make bench`: prints counts, ratios and rates, and holds the first two against limits.toml
counts     calls, syncs, bytes and messages, which are the same on every machine
ratios     processor time, against a plain loop or another revision
rates      tasks and records a second of real nodes, a restart, an idle node
turns      times the event loops of the nodes during the restart
movers     `make bench ONLY=movers`: twelve copy jobs against DuckDB, dlt and Sling
whole      `make bench ONLY=whole`: the time of a whole `collect copy` against the native tool
peers      `make bench ONLY=peers`: the same tasks through other task queues
queues     the programs for these queues

`make bench ONLY=list` describes the other modules.
"""
