"""Delta Lake tables, on the base in `plugins.lakes`. Needs the extra `delta`.

plugin   the source, the sink and their options
mapping  finds columns and the fields of structs in a data file
table    reads the log with the package deltalake, and adds commits to it
"""
