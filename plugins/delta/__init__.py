"""Delta Lake tables, on the base in `plugins.lakes`. Needs the extra `delta`.

plugin   the source, the sink and their options
mapping  finds columns and the fields of structs in a data file
confinement  checks that the log of a table names no file outside its folder
table    reads the log with the package deltalake, and adds commits to it
"""
