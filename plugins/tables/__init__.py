"""The rules that all sinks with tables share. Each sink stores its state in its own way.

    runs       decides which run replaces which when a sink publishes
    positions  encodes and compares the positions that sinks store, and buffers batches until a commit
    options    the options that these sinks have in common
    sites      the columns and rules of a table that many sites share

May import only `collect_node.plugin`.
"""
