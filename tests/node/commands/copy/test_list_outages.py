"""A list that is written as one result waits for a server that is down, but not for bad ids."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import read_result, run_copy
from tests.node.commands.copy.url_lists import CRAWL, DEAD_HOST, select_rows, write_list
from tests.node.features.targets.sites import Sites, sites
from tests.plugins.databases import query_sqlite

__all__ = ["sites"]
pytestmark = pytest.mark.slow

NAMES = [f"p{number:03}" for number in range(120)]
QUICK_RETRIES = ("--targets", "list.txt", "--set", "retry.delay=0.1")
OUTAGE_SECONDS = 5.0
"""Longer than the three attempts of a line, and than the first two probes."""


def schedule_outage(sites: Sites, status: int, *, after: int) -> Callable[[str], int | None]:
    """Return a `find_status` with which all requests fail for a while, after this many have been answered."""
    began: list[float] = []

    def find_status(_name: str) -> int | None:
        if len(sites.requests) > after and not began:
            began.append(time.monotonic())
        return status if began and time.monotonic() < began[0] + OUTAGE_SECONDS else None

    return find_status


@pytest.mark.core("api-503-0", "api-500-40")
@pytest.mark.parametrize(
    ("kind", "status", "after"),
    [("api", 503, 0), ("api", 500, 0), ("api", 500, 40), ("api", 401, 40), ("page", 500, 40)],
)
def test_an_outage_costs_no_line(sites: Sites, kind: str, status: int, after: int) -> None:
    write_list(NAMES)
    sites.find_status = schedule_outage(sites, status, after=after)
    options = CRAWL if kind == "page" else ()
    done = run_copy(f"{sites.urls[0]}/{kind}/{{target.id}}", "out.csv", "--targets", "list.txt", *options)

    assert done.returncode == 0, done.stderr
    assert done.stderr.count("the list waits for its server") <= 1
    assert select_rows("_target", "out.csv") == [(name,) for name in NAMES]


@pytest.mark.core("500")
@pytest.mark.parametrize("status", [500, 401])
def test_bad_ids_fail_by_their_own_attempts(sites: Sites, status: int) -> None:
    """Each of the four shards gets every fourth line. So one of them has only bad ids."""
    bad = {*NAMES[60:], *NAMES[1::4]}
    write_list(NAMES)
    sites.find_status = lambda name: status if name in bad else None
    arguments = [f"{sites.urls[0]}/api/{{target.id}}", "out.csv", *QUICK_RETRIES, "--set", "limits.shards=4"]
    result = read_result(*arguments, code=3)

    assert select_rows("name", "out.csv") == [(name,) for name in NAMES if name not in bad]
    assert set(result.failed_targets) <= bad
    assert not any("gave up" in error for error in result.failed_targets.values())
    requests = sites.count_requests()
    assert min(requests[name] for name in bad) == (3 if status == 500 else 1)


@pytest.mark.core("500-40")
@pytest.mark.parametrize(("status", "after"), [(503, 10), (500, 40), (401, 40)])
def test_a_list_with_a_scope_for_each_line_waits_too(sites: Sites, status: int, after: int) -> None:
    bad = set(NAMES[80:])
    find_outage = schedule_outage(sites, status, after=after)
    sites.find_status = lambda name: find_outage(name) or (status if name in bad else None)
    write_list(NAMES)
    result = read_result(f"{sites.urls[0]}/api/{{target.id}}", "out.db", "--sink-table", "t", *QUICK_RETRIES, code=3)

    assert query_sqlite(Path("out.db"), "SELECT name FROM t ORDER BY 1") == [(name,) for name in NAMES[:80]]
    assert len(Path(str(result.failed_targets_file)).read_text().splitlines()) == len(bad)


def test_the_printed_list_of_bad_ids_is_not_waited_for(sites: Sites) -> None:
    sites.broken = set(NAMES[10:30])
    write_list(NAMES[:30])
    url = f"{sites.urls[0]}/api/{{target.id}}"
    failed = read_result(url, "out.csv", *QUICK_RETRIES, code=3).failed_targets_file

    done = run_copy(url, "again.csv", "--targets", str(failed))
    assert (done.returncode != 0, "waits" in done.stderr) == (True, False), done.stderr


def test_a_dead_host_among_many_is_not_waited_for(sites: Sites) -> None:
    alive = [f"{url}/page/{name}" for url in sites.urls for name in NAMES[:10]]
    write_list([*(f"{DEAD_HOST}/page/{name}" for name in NAMES[:10]), *alive])
    done = run_copy("{target.url}", "out.csv", *QUICK_RETRIES, *CRAWL)

    assert (done.returncode, "waits" in done.stderr) == (3, False), done.stderr
    assert select_rows("url", "out.csv") == [(url,) for url in sorted(alive)]
