"""Reads the configuration of a node from node.toml, the environment and flags.

    config    declares every key; checks the rules between keys; loads the configuration
    stores    declares the sections `[stores.NAME]`
    credentials  declares the sections `[credentials.NAME]`
    keys      reads the declarations, and writes the example file from them
    sources   decides which source of a value wins, and finds the line to name in an error
    values    parsers for single values
    setting   a setting of the whole mesh, which is not in node.toml

Each key's value comes from the first source that has it: flag, environment (`COLLECT_<SECTION>__<KEY>`), file,
default. All errors are collected and reported at once.
"""
