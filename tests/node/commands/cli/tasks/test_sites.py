"""`collect sites`, and the commands about a task with `sites`. The tests choose what each site reports."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.sites import Backlog, Site, SiteProblem, SiteReport, TaskReport
from collect_node.site_status import CRITICAL, PROBLEM_RULES
from node.commands.cli.app import run_command
from node.commands.cli.tasks.sites import print_sites
from node.commands.terminal.failures import FAILED, OK, USAGE
from node.commands.terminal.output import COLOURS
from tests.node.features.sites.main.caller import SiteCaller, build_task, join_site
from tests.node.running import RunningNode
from tests.support.hostile_text import HOSTILE

pytestmark = pytest.mark.costly

Collect = Callable[..., str]


@pytest.fixture
def collect(mesh: RunningNode, capsys: pytest.CaptureFixture[str]) -> Collect:
    async def stay_online() -> None:
        async with AsyncClient(mesh.url) as client:
            await client.change_settings({"sites.offline_after": 3600})

    def run(line: str, code: int = OK) -> str:
        ended, printed = run_command(line.split()), capsys.readouterr()
        assert ended == code, printed
        return printed.out + printed.err

    mesh.run(stay_online())
    return run


def start_site(mesh: RunningNode, name: str, kind: str, task: str, **fields: Any) -> SiteCaller:
    async def join_and_report() -> SiteCaller:
        async with AsyncClient(mesh.url) as client:
            site = await join_site(client, name, kind=kind)
        report = TaskReport(task=(await site.wait_for_assignment(task)).task, state="scheduled", **fields)
        assert (await site.sync(SiteReport(at=time.time(), buffer_limit=1 << 30, tasks=[report])))[0] == 200
        return site

    return mesh.run(join_and_report())


def write_task(name: str, kind: str) -> None:
    Path("task.json").write_text(json.dumps(build_task(name, {"kind": kind})))


def test_a_site_is_added_relabelled_and_revoked(collect: Collect) -> None:
    command = collect("sites add kiel --label kind=ship").splitlines()[0].split()
    assert command[:2] == ["collect-node", "--upstream"]
    assert SiteCaller(command[2]).token.name == "kiel"
    assert "1 site: 1 invited" in collect("sites --label kind=ship")
    assert "KEY=VALUE" in collect("sites add other --label ship", USAGE)
    assert "kiel: size=xl;" in collect("sites label kiel size=xl --remove kind")
    assert "no label with the key 'kind'" in collect("sites label kiel --remove kind", USAGE)
    assert "did you mean 'kiel'" in collect("sites show kiell", FAILED)
    assert "kiel" in collect("__complete sites show ki")
    assert "revoked" in collect("sites revoke kiel")
    assert [site["name"] for site in json.loads(collect("sites list --state revoked -o json"))] == ["kiel"]


def test_a_task_shows_its_sites_with_their_problems(collect: Collect, mesh: RunningNode) -> None:
    write_task("sales", "shop")
    assert "no site matches" in collect("task apply task.json")
    start_site(mesh, "aalen", "shop", "sales", backlog=Backlog(delivered_records=7, current_at=time.time()))
    blocked = Backlog(records=1234, bytes=2048, blocked=True, error=f"{HOSTILE}; run `collect run sales --site SITE`")
    start_site(mesh, "zwickau", "shop", "sales", backlog=blocked, dead_letters=2)
    summary = "2 sites: 1 blocked, 1 online"
    for line in ("show sales", "sites list --task sales", "sites --label kind=shop"):
        text = collect(line)
        assert text.index("zwickau") < text.index("aalen")
        assert all(part in text for part in ("1,234 (2.0 KiB)", "sales --site zwickau`", "2 dead letters", summary))
        assert "\x1b" not in text
    for line in ("list --name sales", "why sales", "task apply task.json", "submit task.json"):
        assert summary in collect(line)
    assert "is blocked" in collect("task errors sales")
    assert "is blocked" in collect("sites show zwickau")
    assert "aalen" not in collect("sites --problems -o csv")
    assert "stay at its sites" in collect("task errors sales --dead-letters", FAILED)


def test_commands_reach_one_site_and_never_wait(collect: Collect, mesh: RunningNode) -> None:
    write_task("meters", "plant")
    assert "nothing was submitted" in collect("submit task.json --wait", USAGE)
    collect("submit task.json")
    one, other = (start_site(mesh, name, "plant", "meters") for name in ("one", "other"))
    for line in ("run meters --wait", "task retry meters --wait", "task watch meters", "task wait meters"):
        assert "no run to wait for" in collect(line, USAGE)
    for line in (
        "run",
        "run --accept-sink",
        "run --full-refresh",
        "task retry",
        "task retry --dead-letters",
        "task pause",
    ):
        assert "requested at one" in collect(f"{line} meters --site one --yes")
    mesh.run(one.wait_for_assignment("meters", paused=True, runs=1, accepts=1, generation=1, retries=1, replays=1))
    assert "pausing" in collect("show meters")
    assert "requested at 2 sites" in collect("run meters")
    mesh.run(other.wait_for_assignment("meters", paused=False, runs=1, accepts=0, generation=0, retries=0, replays=0))
    collect("task resume meters --site one")
    mesh.run(one.wait_for_assignment("meters", paused=False))
    assert "no site 'none'" in collect("task pause meters --site none", FAILED)
    collect("task pause --all --site one", USAGE)


def test_a_change_that_costs_sites_their_state_is_announced(
    collect: Collect, mesh: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = build_task("tides", {"kind": "buoy"}) | {"mode": "incremental", "incremental": {"field": "id"}}
    Path("task.json").write_text(json.dumps(task))
    collect("submit task.json")
    start_site(mesh, "elbe", "buoy", "tides", lag=0, backlog=Backlog(bytes=900))
    assert "900 B" not in collect("show tides")
    for line in ("task report tides", "state get tides", "show tides --runs", "show tides --coverage"):
        assert "each site keeps its own runs" in collect(line, FAILED)
    assert "no site elbee to replace" in collect("sites add elbee --replace")
    Path("task.json").write_text(json.dumps(task | {"incremental": {"field": "at"}}))
    assert "the next run starts over" in collect("task apply task.json"), "a webhook keeps what it has received"

    Path("task.json").write_text(json.dumps(task | {"sites": {"kind": "bouy"}}))
    with monkeypatch.context() as terminal:
        terminal.setattr("sys.stdin.isatty", lambda: True)
        terminal.setattr("builtins.input", lambda _: "n")
        for line in ("task apply task.json", "sites label elbe kind=bouy", "sites label elbe --remove kind"):
            assert "elbe will no longer run tides" in collect(line, FAILED)
        assert "its tasks: tides" in collect("sites label elbe size=s")
    assert "elbe will no longer run tides" in collect("sites label elbe kind=wreck")


def test_a_thousand_sites_stay_readable(capsys: pytest.CaptureFixture[str]) -> None:
    offline = {"state": "offline", "status": "offline", "problems": [SiteProblem(status="offline", text="offline")]}
    online = {"state": "online", "status": "online"}
    sites = [Site(name=f"s{n:03}", **(offline if n >= 800 else online)) for n in range(1000)]
    print_sites(sites, "table", of_task=False)
    lines = capsys.readouterr().out.splitlines()
    assert (len(lines), lines[1].split()[0]) == (106, "s800")
    assert lines[-3:] == ["s800, s801, s802 and 197 more: offline", "", "1,000 sites: 200 offline, 800 online"]


def test_each_problem_of_a_site_has_the_colour_of_its_severity() -> None:
    assert {status: 31 if status in CRITICAL else 33 for status in PROBLEM_RULES}.items() <= COLOURS.items()
