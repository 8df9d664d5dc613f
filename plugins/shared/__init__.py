"""Code that any plugin may import. It holds no plugin itself.

options/      decodes options, and hides secrets
credentials/  AWS roles and secrets from commands, which are renewed when they expire
network/      allowed addresses, SSH tunnels and TLS
reading/      ranges, cursors and snapshots
records/      converts records and values
text/         decodes text, and guesses encodings and delimiters
tables/       the names and definitions of tables, and the rules of all sinks with tables
encoding/     encodes batches for a sink in another process
concurrency   waits for events, and ends groups of asyncio tasks
open_calls    the requests and function calls that a planned stop lets end
output_lines  passes printed lines to the log of a run
"""
