"""The mesh and its nodes: their status, and their control.

service.py       /v1/cluster, /v1/systems and the probes
plugins.py       /v1/plugins, with the versions of outside plugins on each node
overview.py      the status of this node and of all together
tenant_view.py   the same as a tenant sees it
health.py        one verdict on the mesh, with remedies
regions.py       which regions are out of reach, and what that means
verdict.py       one verdict on the data: is it complete and fresh?
history_growth.py  warns before the history of tasks fills the disk
metrics.py       the numbers for Prometheus
placement.py     /v1/placement: which node schedules which tasks
nodes.py         /v1/nodes: pauses, resumes, drains and forgets a node
"""
