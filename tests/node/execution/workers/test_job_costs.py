"""Which jobs fill one worker before the next."""

from node.execution.workers.job_costs import JobCosts


def test_a_worker_takes_many_cheap_jobs_and_few_expensive_ones() -> None:
    costs = JobCosts()
    assert costs.count_full_load(b"get", has_rate_key=True) == 0

    costs.count_ended_jobs(b"get", 1024)
    costs.measure_jobs(0.25)
    assert costs.count_full_load(b"get", has_rate_key=True) == 256
    assert costs.count_full_load(b"get", has_rate_key=False) == 16  # more would wait for its connections

    costs.measure_jobs(2.0)  # none has ended, so the next ones are charged for this time
    costs.count_ended_jobs(b"get", 2)
    costs.measure_jobs(2.25)
    assert costs.count_full_load(b"get", has_rate_key=True) == 0


def test_a_rare_kind_does_not_pass_for_cheap_beside_many_cheap_jobs() -> None:
    costs = JobCosts()
    costs.count_ended_jobs(b"function", 100)
    costs.measure_jobs(0.1)
    costs.count_ended_jobs(b"get", 1000)
    costs.count_ended_jobs(b"function", 1)
    costs.measure_jobs(0.6)
    assert (
        costs.count_full_load(b"get", has_rate_key=True),
        costs.count_full_load(b"function", has_rate_key=True),
    ) == (200, 0)
