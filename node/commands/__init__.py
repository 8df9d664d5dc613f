"""The program `collect`. Its commands run in a process of their own, so no running node imports this folder.

cli/       the options and the output of all commands
copy/      `collect copy`: one task on a private node, inside the command
migrate/   `collect migrate`: moves the database of an application
diff       `collect diff` for the two ends of a copy, without a node
local_job  opens the plugins of one job in the process of a command
terminal/  prompts, tables and exit codes
logins/    the user's own passwords, keys and connections
"""
