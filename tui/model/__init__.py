"""What `collect top` knows of a mesh, what that means, and what the user looks at. Pure.

snapshot  all that is known of a mesh, and how old it is
timeline  the rates of the last minutes, for the graphs
events    the events of the mesh as sentences
members   the state, the colour and the slots of each node
problems  what needs attention, with its remedy
work      which batches and tasks are listed, and in which order
tables    the alerts, failures, runs, limits and conflicts, with the keys that act on them
ui, keys  what the user looks at, and what a key does
rows, task_batches, formats   put tasks, batches and numbers into words
"""
