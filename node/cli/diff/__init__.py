"""`collect diff`: compares a source with its copy.

command    the options of the command, and its output
addresses  compares the two ends of a `collect copy`, without a node
"""
