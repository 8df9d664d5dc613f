"""The time of a whole `collect copy` command, against the native tool. `make bench ONLY=whole` runs it.

api     the REST API that one job reads
jobs    creates the data of each job, and has its two commands and the comparison of a copy with its source
lab     the servers, a link with a long round trip, and the meter for one command
report  the limits, and the table of docs/internals/benchmarks.md
"""
