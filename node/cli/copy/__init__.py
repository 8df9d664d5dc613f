"""`collect copy`: runs one task to its end on a private node, inside the command.

command       the options of the command
session       one call: its questions, its signals and its exit code
arguments     turns the arguments into a task, and writes it as a task file
logins        the caller's passwords for a task file, and the prompt
saving        adapts a task to a mesh, and lists what the mesh needs for it
job           a checked task, its state folder and its locks
files         local files: standard input and output, and the single file that a copy produces
folders       recognises the folders that a copy has written
workers       starts the first workers, while the node is imported
private_node  a node without any socket, whose only user is this process
copier        decides whether a copy continues or starts over, and waits for its end
destinations  describes the destinations to `decide_write`, and words its questions
cursors       decides from which cursor each table continues: that of the sink, or of the state folder
follower      `--follow` for a source of changes
target_copier `--targets`
target_follower  `--targets` with `--follow`
repeater      `--follow` for a log of messages
caller        the copies whose source or sink is the Python program that has started the command
steps         the `[[steps]]` of a task file: their programs, and the code of their failure
change_events chooses between the plain source of a queue and the one that mirrors change events
functions     the Python functions of a copy
target_lists  the passwords and networks for the hosts of a list
samples       `--limit`
messages      the errors of a copy, in the terms of the command
notes         what a copy lacks besides rows, if that is new
rejections    the rows that earlier calls have rejected, as the sink has counted them
report        progress bars and the summary
"""
