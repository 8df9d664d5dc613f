"""Runs every job in a worker process, and supervises those processes.

    runner             hands jobs to the workers, and delivers their reports
    worker_pool        assigns jobs to worker processes, and shares the workers between tenants
    job_costs          measures the jobs of bundles, so that cheap ones fill one worker before the next
    worker_process     the node's end of one worker process
    watchdog           when a worker must be killed for a hang or its memory, and which tasks then run alone
    retirement         replaces a worker in which a function has left a thread or a program behind
    blocked_code       finds the line at which an outside plugin blocks, from within its worker
    plugin_logs        passes what outside plugins give to `logging` on to the log of their task
    crashed_targets    finds the target whose input crashes a worker
    spawning           starts the process of a worker
    worker             the main program of a worker process
    running_jobs       the jobs and small tasks of a worker, and their reports
    worker_protocol    the messages between a node and its workers

Within `node.execution`, it may import `host`, `pipeline` and `jobs`. Only `worker` imports `node.job_catalog`.
"""
