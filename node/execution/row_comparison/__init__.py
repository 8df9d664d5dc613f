"""Compares the rows of a source with their copy in a sink, across systems; see `collect_node._plugin.copies`.

    results      what a comparison finds. It does not import pyarrow, as the others do
    comparison   compares two streams of batches in bounded memory
    matching     tells for each row of one batch whether a copy has it
    layout       chooses the type in which each field is compared, and converts the batches of both sides
    columns      converts and compares the values of one field
    spill        holds the rows that have found no equal yet, on disk if they are many
    key_sets     subtracts the keys of a source from those of its copy, for `on_delete`
    repair       compares some keys again, and rewrites the rows that still differ

May import `plugins.shared`.
"""
