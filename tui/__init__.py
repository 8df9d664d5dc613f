"""`collect top`: a live view of the mesh, through any node. It uses only the HTTP API, and stores nothing.

Data flows one way: the watcher fetches a `Snapshot`, keys change a `UiState`, and `draw` turns both into lines.

    app       the loop: it starts the feeds, reads keys and draws
    keyboard  decodes the bytes from the terminal
    watcher   polls each *feed*, which is one source of data, on its own
    pages     fetches the views that `:` and the letter keys open
    actions   sends the commands that the user has confirmed
    model/    what is known of the mesh, what it means, and what a key does
    draw/     the screens
    widgets/  lines, frames, tables and colours

The three folders are pure.

No feed waits for another, and keys wait for none. If its node dies or hangs, the view continues with another member.
Data that is too old turns grey, and says how old it is.

The screens are drawn line by line, not with Rich's tables and panels. Those cut a number that does not fit, and cannot
drop a column instead.

May import: collect_node, rich.
"""
