"""What the built-in plugins with tables share. Each sink stores its state in its own way.

    names        qualifies the names of tables with their schemas, and matches them against patterns
    definitions  compares the views, indexes and column types of a copy with those of its source
    defaults     recognizes the constant defaults of columns
    buffer       holds batches until a commit
    receipts     remembers which small tasks have stored their rows
    row_marks    remembers the newest rows of a table, to notice that it was restored
    scopes       the columns and rules of a table that many scopes share
    spelling     spells the values of a column that was widened to text

The rules for runs, positions, deletes and columns are in `collect_node._plugin.runs` and `collect_node._plugin.tables`,
because sinks in other packages need them too.

May import only `collect_node.plugin` and `plugins.shared.reading`.
"""
