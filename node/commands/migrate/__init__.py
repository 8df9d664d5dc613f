"""`collect migrate`: moves the database of an application, and says whether it is safe to switch.

It has no data path of its own. `collect copy` loads and follows the rows, the code of `collect diff` compares them,
`structure/` builds the rest, and `databases/` keeps the record in the sink. `node.commands.cli.migrate` has the
options.

session     one call: chooses between beginning, continuing, asking for the cut-over and giving up
endpoints   the two databases, as connections and as the arguments of a copy
planning    makes the plan, and asks before anything is replaced
time_zones  finds the times that gain or lose a zone, and gives them that of the migration
old_records continues a migration whose record names no time zone
migrator    the steps, from the preparation of the sink to the verdict
engine      runs the copies, and reads how far they are
comparison  compares tables, or some of their rows
cutover     keeps track of what has changed since the comparison began, until nothing is left to compare
report      progress, the plan and the verdict as text
"""
