"""The copier: runs one task to its end on a private node, inside `collect copy` or `collect migrate`.

session       one call: its questions, its signals and its exit code
arguments     turns the arguments into a task, and writes it as a task file
headers       `--header`
logins        the caller's passwords for a task file, and the prompt
proxies       the proxy of a copy, from its name or its URL
saving        adapts a task to a mesh, and lists what the mesh needs for it
job           a checked task, its state folder and its locks
default_mode  makes a task file that reads a log of messages incremental
files         local files: standard input and output, and the single file that a copy produces
folders       recognises the folders that a copy has written
workers       starts the first workers, while the node is imported
private_node  a node without any socket, whose only user is this process
copier        the five steps of a copy: inspect, decide, confirm, run, report
call          what these steps share: the job, its node and the inspected streams
safeguards    refusals and warnings about a whole copy
old_state     continues from the state folder of an earlier version
reconcile     the known past of each table, from its bookmark and the state folder
known_columns the columns that a masking job has accepted, for a sink whose name changes
start_inputs  describes the tables to `decide_start`
start_plan    joins its answers into the start of one run, and words their reasons
twins         lets the nightly and the weekly form of an upsert share a name
destinations  describes the destinations to `decide_write`, and words its questions
confirmation  asks these questions, and takes over what the run replaces
loaded_days   finds out whether a call would append a day again
starter       writes the commands that start the run
run_errors    the errors that end a command at once, and those that the next call repairs
overlaps      gives way to another call of the same job
outputs       delivers single files and standard output, and removes what a failed run has left
summary       adds a run to the result
state_folder  decides whether the state and the staged rows stay
follower      `--follow` for a source of changes
target_copier `--targets`
merging       turns several tables into the targets of one
target_follower  `--targets` with `--follow`
repeater      `--follow` for a log of messages
printer       a copy of a queue to standard output
caller        the copies whose source or sink is the Python program that has started the command
steps         the `[[steps]]` of a task file: their programs, and the code of their failure
change_events chooses between the plain source of a queue and the one that mirrors change events
functions     the Python functions of a copy
target_lists  the passwords and networks for the hosts of a list
samples       `--limit`
messages      the errors of a copy, in the terms of the command
notes         what a copy lacks besides rows, if that is new
rejections    the rows that earlier calls have rejected, as the sink has counted them
report        progress bars, and the counts of the result
"""
