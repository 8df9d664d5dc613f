"""The jobs that compare the source of a task with its sinks. They import pyarrow.

job            plans a comparison, and runs its shards
subject        the state of the compared task
sides          reads both sides of a stream
recheck        finds out which differences last, and repairs them
repair_risk    decides whether a repair could destroy data
unknown_zone   refuses to guess the time zone of a table that no copy has written
target_rows    compares one target of a task
site_rows      represents the task and the source of a site, in the main mesh
source_server  reads that source, at the site
"""
