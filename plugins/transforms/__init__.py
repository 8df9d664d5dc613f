"""Transforms that come with the node.

    fields      renames, drops, converts, masks, filters and computes
    schema      notices new fields of the source
    operations  the steps of `fields`: type conversions and masks
    expressions its conditions and computed columns, in SQL
    nesting     flattens objects, and notices names that lead into one
    json_forms  the JSON form of typed values, which these steps work on
    hash_texts  the text that is hashed for a value, which is the same from every source
    columns     the same steps on Arrow columns

    python            calls a function of the user
    sent_code         checks and imports the code that was sent with a task
    function_code     finds, fingerprints and loads that function
    disposable_code   gives it a private copy of its modules, for work that may be discarded
    function_threads  runs it outside the event loop
    function_output   sends what it prints or logs to the log of its run
    exact_values      the rows for that function and for transform plugins, and the types of their results
    arrow_batches     the same for a function that takes Arrow batches

Apart from the user's code, everything is pure: the same records give the same result, on each node and after a crash.
"""
