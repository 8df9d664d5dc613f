"""What the past runs of a task say about its next run, and which runs were unusual.

    prediction   a moving average, and the band that held 80 % of its own errors
    baseline     the usual value of one figure at each hour of the week
    past_runs    feeds the runs of a task to both, and puts the results in words

Nothing is stored. The ledger holds all runs, so a new steward learns from them again. The ledger counts records by
run and not by stream, so a task with several streams has one baseline for their sum.
"""
