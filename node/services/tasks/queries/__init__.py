"""Answers questions about tasks. Nothing here changes one.

candidates       finds the submissions that a list must read
listing          lists tasks, and groups failed ones by cause
read             reads one task, and explains why it does not progress
site_summaries   adds the state of its sites to a task, and refuses what only a site can do
backfill         finds the gaps between the ranges of a task
missing_runs     names the due times whose runs have failed or were skipped
waiting          answers when a run has ended
report           says where the time of a run went
streams          describes the streams of one task, and lists those of all tasks
timeline         lists what has happened to a task
log_reads        adds the log lines of all nodes to that
export           streams the published rows
diffs            starts a comparison of source and sink, and reads its result
task_text        converts a task between JSON and TOML
backlog_age      measures for how long the oldest waiting task has been due
node_dependents  lists the tasks that cannot run without a node
reference_tasks  finds the succeeded tasks whose request a health check may repeat
code_usage       finds the code that tasks still name
"""
