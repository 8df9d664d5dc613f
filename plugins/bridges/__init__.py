"""Bridges to other programs: Singer taps and targets, Airbyte sources, and programs that print or read JSON lines.

A task only names a program. Its command comes from node.toml or from its installation, never from a task.

    process  runs a program, and ends it with its shard
    rotation stores the credentials that a program replaces
    source   turns the records and states that a program prints into batches
    sink     hands the records of each commit to a program
    step     runs a program as one of a task's `[[steps]]`
    json_schema
             maps JSON Schemas to types, and back
    lines, singer, airbyte
             the three protocols
"""
