"""How fast each source and sink is on one node, beside a plain loop with the same driver, and how much memory a shard
takes. `make bench ONLY=plugins` writes docs/internals/performance.md.

    worker    runs the jobs of a task in this process, as a worker process does
    cases     each source and sink on real servers, and its plain loop
    memory    measures the memory of one shard
    __main__  measures everything, and writes the page
"""
