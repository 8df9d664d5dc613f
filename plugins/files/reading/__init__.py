"""What all file sources share.

source         the base class: plans the shards of a run, and reads each one from a position
shards         describes in a plan which parts of which files a shard reads
seen_files     remembers what earlier runs have read, so that an incremental run reads only new data
edits          finds out whether the bytes that a run has read were edited since
published      lists the files of a sink's folder through its manifest
repeated_records  finds the files that repeat the records of a file that they have replaced
replaced_results  finds the folders of sinks whose files repeat rows that were collected
last_result    finds the files that are empty or smaller, compared with the result that a full run replaces
lines          reads whole lines with their exact byte offsets, and refuses files of another format
encoding_check refuses a file that is in another encoding as a whole
layout         finds the header and the footer of a table that was made for people
totals         recognises a last row of totals
blocks         reads text formats as Arrow tables, and hands doubtful blocks to the row path
small_batches  joins the batches of small files
inference      infers the types of CSV columns
versions       stops a run that would store a version as a number
local_layouts  infers how a CSV file writes numbers and dates, such as 1.234,5
casts          converts text to numbers, dates and other types
columns        selects rows of Arrow tables and adds fields to them
"""
