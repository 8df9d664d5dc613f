"""The HTTP API of a node, without its operations: each service in `node/services` brings its own routes.

app.py           builds the application from a list of routes; turns refusals and errors into problems
acceptor.py      accepts connections
access.py        access tokens; refuses requests that a role does not allow
auth.py          the API token; refuses requests without a token
certificate.py   the certificate, read again when it is renewed
connections.py   limits on client connections and request bodies
context.py       the sender of a request, and what the server knows about itself
forwarding.py    lets one node answer a request that another node has received
metrics.py       counts the answers by route, with their status and latency
openapi.py       /openapi.json, made from the routes
request.py       reads and checks bodies; parameters that many routes share
request_queue.py makes reads and submits take turns; refuses them in an overload
response.py      JSON, lines and streams as answers
route.py         `@get`, `@post` and the other decorators that declare an operation
schemas.py       the JSON schemas in /openapi.json
server.py        binds and serves
sessions.py      the sessions of browsers
signature.py     reads a method's arguments from the request

The order of imports between folders is in tests/test_architecture.py.
"""
