"""The audit log: each node records the requests that it answered, and any node can show all the logs.

service.py   /v1/audit; asks all live nodes for their entries
journal.py   turns requests into entries, without credentials
chain.py     the files, in which each entry has the hash of the one before
heads.py     the last entry of each day, which all members remember
"""
