"""Twelve copy jobs with a node, DuckDB, dlt and Sling. `make bench ONLY=movers` runs them.

frame     loads a DataFrame with `collect_node.copy` or with dlt
jobs      the jobs, their table, and which tool can do which
lineitem  generates the data, loads it into the servers, and compares a copy with it
loading   compares the CPU time of a sink with that of its library's own bulk call
meters    runs one job with one tool, and measures CPU time, WAL and memory
peer      the jobs as DuckDB, dlt and Sling do them; runs in the environment of requirements.txt
report    the limits, and the lines that are printed
transforming  the cost of SQL expressions, and the time for a DataFrame
"""
