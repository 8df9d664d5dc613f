"""The rules that are checked before a run and before its publication, one in each file.

    shared_names       checks the names that are given for several tables or shards
    rewinds            notices a source that went back
    cursor_gaps        warns of new columns and parents, whose data lies below the cursor
    empty_input        keeps an empty input from replacing rows

Within `node.execution`, it may import `host` and `pipeline`.
"""
