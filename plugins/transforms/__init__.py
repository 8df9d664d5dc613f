"""Transforms that come with the node.

    fields      renames, drops, converts, masks and filters
    schema      notices new fields of the source
    operations  the steps of `fields`: conditions, flattening, type conversions and masks

Everything is pure: the same records give the same result, on each node and after a crash.
"""
