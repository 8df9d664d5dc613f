"""How any command deals with its user, whether it calls a mesh or does the work itself.

inputs          values, the local configuration, and confirmations
spec_files      reads task files
text_files      reads keys and certificates
startup         waits for a node that is starting on this host
output          prints tables, JSON, CSV and warnings
status_line     the line of status of a long command
failures        exit codes, errors of commands, and problems as text
"""
