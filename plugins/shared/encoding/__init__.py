"""Encodes batches for a sink in another process, and decodes those that are not trusted.

    batches  the encoding; it imports pyarrow
    encoded  the result
    limits   counts the values in what a site sends, before they are decoded

May import the rest of `plugins.shared`, and `plugins.mongodb.types`.
"""
