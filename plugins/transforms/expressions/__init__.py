"""The SQL expressions of the transform `fields`: `where` and `compute`. DuckDB parses and evaluates them.

    engine          the confined DuckDB instance of this process
    trees           reads and rewrites DuckDB's syntax trees
    functions       which functions an expression may call
    syntax          parses the options, and refuses what does not depend on one row alone
    rows            the rows that a transform passes to its expressions
    inputs          gives each value of a column its SQL type
    binding         checks an expression against these types, and writes its queries
    shared_queries  lets the small batches of several jobs share one query
    evaluation      runs the queries on a batch, and finds the rows that fail
    step            filters a batch, and adds the computed columns

Invariant: the result for a row depends only on that row and on the start of the run, not on its batch, the clock or
the host. Otherwise a retry, a comparison and the old row of a change would each get another result.

A task is checked on the node, where its expressions are only parsed. Binding can already compute, so it happens in a
worker. The user's text never becomes part of a query: queries are written from the checked tree. Only the columns that
an expression reads enter DuckDB, so all others keep their types.

DuckDB is imported when the first expression is parsed. The last five modules import pyarrow.
"""
