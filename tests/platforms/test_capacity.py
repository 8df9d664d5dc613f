"""The cores and the memory of a process, with the files of control groups as containers and systemd have them."""

import os
import subprocess
import sys

import pytest

from collect_node.platform import capacity

GIB = 1 << 30
CASES = {
    "no limit, version 2": ("0::/", {"cpu.max": "max 100000", "memory.max": "max"}, 16, 64),
    "a container": ("0::/", {"cpu.max": "150000 100000", "memory.max": 2 * GIB}, 2, 2),
    "a slice above the unit": (
        "0::/jobs.slice/collect.service",
        {
            "jobs.slice/cpu.max": "400000 100000",
            "jobs.slice/memory.max": 8 * GIB,
            "jobs.slice/collect.service/cpu.max": "max 100000",
            "jobs.slice/collect.service/memory.max": 16 * GIB,
        },
        4,
        8,
    ),
    "no limit, version 1": (
        "4:memory:/\n1:cpu,cpuacct:/",
        {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000, "memory/memory.limit_in_bytes": 2**63 - 4096},
        16,
        64,
    ),
    "a container that is told the host's name of its group": (
        "4:memory:/docker/0a5a\n1:cpu,cpuacct:/docker/0a5a\n0::/",
        {"cpu/cpu.cfs_quota_us": 50000, "cpu/cpu.cfs_period_us": 100000, "memory/memory.limit_in_bytes": GIB},
        1,
        1,
    ),
}


@pytest.mark.parametrize(("groups", "files", "cores", "gibibytes"), CASES.values(), ids=CASES)
def test_control_groups_limit_the_host(tmp_path, monkeypatch, groups, files, cores, gibibytes) -> None:
    for name, text in {**files, "self": groups}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(capacity, "PROCESS_GROUPS", tmp_path / "self")
    monkeypatch.setattr(capacity, "GROUP_MOUNTS", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)), raising=False)

    assert (capacity.count_cores(), capacity.limit_memory(64 * GIB)) == (cores, gibibytes * GIB)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has an affinity")
def test_a_process_that_is_bound_to_one_core_counts_one() -> None:
    program = (
        "import os; os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); "
        "from collect_node.platform.capacity import count_cores; print(count_cores())"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "1\n"
