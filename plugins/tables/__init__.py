"""What the built-in sinks with tables share. Each sink stores its state in its own way.

    buffer  holds batches until a commit
    sites   the columns and rules of a table that many sites share

The rules for runs, positions, deletes and columns are in `collect_node.plugin.runs` and `collect_node.plugin.tables`,
because sinks in other packages need them too.

May import only `collect_node.plugin`.
"""
