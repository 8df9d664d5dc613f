"""The source and the sink that stand for the Python program which has called `collect_node.copy` or `read`.

    source    reads the rows that the caller has sent
    sink      keeps Arrow tables until they are sent to the caller
    printer   another sink, for the messages of a queue that go to standard output
    registry  adds them to the installed plugins

All use a private folder, and the process of `collect copy` moves the data between that folder and the caller's socket.
So a worker that dies continues from its checkpoint as with any file, and the caller sees each row once.

They have no entry points, and only `collect copy` registers them. Do not offer them on a node: they are not
confined to the roots.
"""

CALLER = "caller"
"""The name of the source and of the sink."""
PRINTER = "printer"
