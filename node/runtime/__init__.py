"""Carries out what the core decides, on the node's event loop.

- `driver`: hands events to the core, and its effects to log, network and runner
- `storage`, `compaction`, `promises`, `task_log_file`: what this node keeps on disk
- `calls`, `handoff`, `slot_sender`, `sharing`: requests to other nodes, slot transfers, shared records
- `health`: whether this node may own slots, and how fast it takes tasks
- `mesh_plugins`: the outside plugins that other nodes have
- `colours`: the colour by which dashboards tell it from the others
- `last_region`: the region in which it ran before
- `stop_conditions`: when it must stop by itself
- `events`, `locks`, `quotas`, `settings`, `task_batch_index`, `task_index`, `task_logs`: what several services need
"""
