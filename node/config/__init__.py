"""Reads the settings of a node: node.toml, environment and flags.

    config.py      every key with its type, bounds and default; the rules between keys; `load`
    sources.py     where a value comes from, which source wins, and the line to name in an error
    setting.py     a setting of the whole mesh, which is not in node.toml
    values.py      parsers for single values
    example.toml   a commented node.toml with every key, for `collect-node --init`

Each key's value comes from the first source that has it: flag, environment (`COLLECT_<SECTION>__<KEY>`), file,
default. All errors are collected and reported at once.

May import: collect_node.schema, node.spec, msgspec.
"""
