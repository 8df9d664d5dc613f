"""How fast each source and sink is on one node, beside a plain loop with the same driver, and how much memory a shard
takes.

    worker    runs the jobs of a task in this process, as a worker process does
    cases     each source and sink on real servers, and its plain loop
    memory    measures the memory of one shard
    __main__  `make bench ONLY=plugins`: measures everything
"""
