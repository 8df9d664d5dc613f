"""`collect top`: a live view of the mesh, through any node. It uses only the HTTP API, and stores nothing.

Data flows one way: the watcher fetches a `Snapshot`, keys change a `UiState`, and `draw` turns both into lines.

    app       the loop: it starts the feeds, reads keys and draws
    keyboard  decodes the bytes from the terminal
    watcher   polls each *feed*, which is one source of data, on its own
    pages     fetches the views that `:` and the letter keys open
    actions   sends the commands that the user has confirmed

The other modules are pure:

    snapshot  all that is known of a mesh, and how old it is
    timeline  the rates of the last minutes, for the graphs
    events    the events of the mesh as sentences
    members   the state, the colour and the slots of each node
    problems  what needs attention, with its remedy
    work      which batches and tasks are listed, and in which order
    ui, keys  what the user looks at, and what a key does
    rows, task_batches, formats   put tasks, batches and numbers into words
    draw      the screens

No feed waits for another, and keys wait for none. If its node dies or hangs, the view continues with another member.
Data that is too old turns grey, and says how old it is.

The screens are drawn line by line, not with Rich's tables and panels. Those cut a number that does not fit, and cannot
drop a column instead.

May import: collect_node, rich.
"""
