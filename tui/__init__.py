"""`collect top`: a live view of the mesh, through any node.

It uses only the HTTP API and stores nothing. `watcher` and `pages` fetch a snapshot, `view`, `runs` and `task_batches`
turn it into rows, `panels` and `frame` draw them, and `keys` changes what is shown. All but the first two are pure.
`app` is the loop around them.

If its node dies, it switches to another member, whose address it learned from the cluster. The header shows the age of
the data on the screen.

May import: collect_node, rich.
"""
