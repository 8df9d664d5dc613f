"""The Python client of the HTTP API. Import it with `from collect_node import Client`.

client       the asynchronous client: one method for each operation of the API
blocking     the synchronous client, which wraps the asynchronous one
runs         waits for runs, and sums up their results
task_files   reads task files
variables    fills their variables from the environment
copying      `copy` and `read`
child        runs `collect copy` in a child process
functions    lets that child call the functions of this process
sending      reads the Python data of a `copy` once, and sends it to the child
rows         turns a row into a dict whose values have the classes of the type system
profiles     chooses the type of each column from all of its values
frames       cuts DataFrames and Arrow streams into tables with plain types
arrow_stream the result of `read`
errors       the exceptions
contexts     chooses the nodes and the token
connection   sends a request, and fails over to the next node if one does not answer
sessions     keeps the HTTP connections of each event loop
sse          encodes and decodes server-sent events
tokens       finds the API token of a node that runs on this host
testing      a pytest fixture that starts a temporary node

pandas, Polars and NumPy are never imported: if the data is one of their objects, the caller has imported them already.
Rows need no pyarrow either, so they also work with the small package. `plugins.caller` is the other end.
"""
