"""`collect copy`: its options, and what it prints at its end. `node.commands.copy` does the work.

command  the options of the command
summary  runs the copy, and prints its result. A command without options needs no parser, and starts here
"""
