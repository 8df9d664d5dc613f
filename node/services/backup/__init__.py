"""Writes a continuous backup of the tasks to a folder or a bucket.

service.py   /v1/backup; decides when to write and when to try a restore
shipper.py   writes this node's series, and reads it back

The format is in `node.features.backup`, because `collect backup restore` reads it too.
"""
