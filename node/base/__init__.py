"""The vocabulary that all folders of `node` may import. It imports none of them.

address         parses and formats the addresses of hosts
clock           reads the clocks
logs            gives each module its logger
problems        the refusals with which a request is answered
calls           the calls between services and between nodes; `site_calls` has the calls about sites
error_summary   shortens the errors of tasks, and groups them by cause
data_directory  locks and checks the node's data directory
systems         the systems that plugins describe, such as PostgreSQL
tuning          tunes the interpreter and the libraries of a process
"""
