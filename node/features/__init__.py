"""The features that reach through several layers. They build on `node.execution`, which imports none of them.

targets/  one task that reads many places
sites/    nodes in other networks, which only dial out
diff/     the jobs that compare a source with its copy
backup/   the format of backups
"""
