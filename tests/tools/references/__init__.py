"""The generators of the pages about the HTTP API, the metrics and the error codes. `tests.tools.reference` calls them.

They may import the product and each other, but not `tests.tools.reference`.
"""
