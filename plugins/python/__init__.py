"""The source `python`: a generator of the user.

    source    the plugin: its options, and when it hands rows to the node
    call      runs the generator, in a thread or on the event loop
    segments  holds its rows until a checkpoint covers them, and makes batches of them

The transform `python` and the loading of code are in `plugins.transforms`.

A batch ends only at a checkpoint, so a sink commits rows together with the state that covers them. There is one
exception, because sinks hold their uncommitted rows in memory: very many rows without a checkpoint are passed on, with
their number and their digest in the position. After a crash the function repeats them, and they are skipped.
"""
