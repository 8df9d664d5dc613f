"""Removes what deleted and expired tasks have left.

log_expiry       removes the logs of deleted tasks and pruned runs
staged_runs      finds the runs that may have left unpublished rows in a sink
staging_cleanup  removes these rows when their task is deleted or expires
"""
