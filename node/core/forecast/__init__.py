"""Predicts a task's next run from its past runs, and finds the runs that were unusual.

    prediction   a moving average, and the band that held 80 % of its earlier errors
    baseline     the usual value of one figure at each hour of the week
    streams      the records and fields of each stream of a run
    past_runs    feeds the runs of a task to the three modules above, and puts the results in words

No baseline is stored. The ledger holds all runs, so a new steward learns from them again.
"""
