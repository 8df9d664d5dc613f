"""Finds what is wrong with the hosts of a mesh, and what differs between them. Each finding has a remedy."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec

from collect_node.schema.cluster import Diagnosis

MAX_CLOCK_SKEW = 1.0
"""Seconds. Schedules may have steps of a second."""
MIN_FREE_BYTES = 1 << 30
MIN_OPEN_FILES = 4096
MIN_CERTIFICATE_DAYS = 14
ROOT_REMEDY = "make it a file that the node can read and write; the node then takes the root back by itself"


class Examination(msgspec.Struct, kw_only=True):
    """What a node reports about itself.

    `unreached`: name -> address of each member that did not answer it. `skew`: name -> seconds by which that member's
    clock is at least ahead. `certificate_days`: days until expiry. `finds_others`: the node has seeds or uses mDNS.
    `root_errors`: root -> why the node cannot use it.
    """

    name: str
    version: str
    unreached: dict[str, str] = {}
    skew: dict[str, float] = {}
    free_bytes: int
    most_files: int
    certificate_days: float | None = None
    finds_others: bool = True
    plugins: frozenset[str] = frozenset()
    secrets: frozenset[str] = frozenset()
    shared_roots: dict[str, str] = {}
    root_errors: dict[str, str] = {}


Examinations = Sequence[Examination]
Findings = Iterator[tuple[str, str]]
"""What is wrong, and the remedy."""


def _check_ports(nodes: Examinations) -> Findings:
    for node in nodes:
        for name, address in node.unreached.items():
            yield f"{node.name} gets no answer from {name}", f"allow TCP to {address} and the next two ports"


def _check_clocks(nodes: Examinations) -> Findings:
    skews = ((seconds, name, node.name) for node in nodes for name, seconds in node.skew.items())
    skew, ahead, behind = max(skews, default=(0, "", ""))
    if skew > MAX_CLOCK_SKEW:
        yield f"the clock of {ahead} is {skew:,.1f} s ahead of {behind}", "run NTP on all hosts"


def _check_disks(nodes: Examinations) -> Findings:
    for node in nodes:
        if node.free_bytes < MIN_FREE_BYTES:
            remedy = "free some space on the disk of its data directory"
            yield f"{node.name} has only {node.free_bytes >> 20} MiB free", remedy


def _check_open_files(nodes: Examinations) -> Findings:
    for node in nodes:
        if 0 < node.most_files < MIN_OPEN_FILES:
            yield (f"{node.name} may open only {node.most_files} files", "raise `ulimit -Hn` or LimitNOFILE to 8192")


def _check_certificates(nodes: Examinations) -> Findings:
    for node in nodes:
        if (days := node.certificate_days) is not None and days < MIN_CERTIFICATE_DAYS:
            when = f"expires in {days:.0f} days" if days > 0 else "has expired"
            yield f"the certificate of {node.name} {when}", "replace the files http.tls_cert and http.tls_key"


def _check_discovery(nodes: Examinations) -> Findings:
    if len(nodes) > 1 and not any(node.finds_others for node in nodes):
        yield (
            "no node has seeds or mDNS, so the mesh falls apart if all addresses change",
            "set mesh.seeds in node.toml",
        )


def _check_versions(nodes: Examinations) -> Findings:
    if len({node.version for node in nodes}) > 1:
        yield ", ".join(f"{node.name} runs {node.version}" for node in nodes), "upgrade the older nodes"


def _check_same_names(field: str, remedy: str, nodes: Examinations) -> Findings:
    known = {name for node in nodes for name in getattr(node, field)}
    for node in nodes:
        if missing := known - getattr(node, field):
            yield f"{node.name} lacks {', '.join(sorted(missing))}", remedy


def _check_roots(nodes: Examinations) -> Findings:
    first: dict[str, Examination] = {}
    for node in nodes:
        for root, cause in node.root_errors.items():
            yield f"{node.name} cannot use the root {root}: {cause}", ROOT_REMEDY
        for root, fingerprint in node.shared_roots.items():
            other = first.setdefault(root, node)
            if other.shared_roots[root] != fingerprint:
                yield (
                    f"{node.name} and {other.name} see different folders as the shared root {root}",
                    "mount the share on both, and restart the node",
                )


CHECKS: dict[str, tuple[Callable[[Examinations], Findings], str]] = {
    "ports": (_check_ports, "all live nodes reach each other"),
    "clocks": (_check_clocks, f"they agree within {MAX_CLOCK_SKEW:g} s"),
    "disks": (_check_disks, f"each has {MIN_FREE_BYTES >> 30} GiB free or more"),
    "open files": (_check_open_files, f"each node may open {MIN_OPEN_FILES} or more"),
    "certificates": (_check_certificates, f"none expires within {MIN_CERTIFICATE_DAYS} days"),
    "discovery": (_check_discovery, "the mesh has seeds or mDNS, or only one node"),
    "versions": (_check_versions, "all nodes run the same"),
    "plugins": (partial(_check_same_names, "plugins", "install the same packages there"), "all nodes have the same"),
    "secrets": (partial(_check_same_names, "secrets", "repeat `collect secrets set`"), "all nodes have the same"),
    "roots": (_check_roots, "shared roots are the same folder on all nodes"),
}
"""Name -> the check, and what to say if it finds nothing."""
CRITICAL_CHECKS = frozenset({"ports", "clocks", "roots"})
"""Findings of these checks harm tasks now. Other findings are warnings."""


def diagnose_nodes(nodes: Examinations) -> Iterator[Diagnosis]:
    for name, (check, good) in CHECKS.items():
        yield from [
            Diagnosis(check=name, state="problem" if name in CRITICAL_CHECKS else "warning", what=what, remedy=remedy)
            for what, remedy in check(nodes)
        ] or [Diagnosis(check=name, state="good", what=good)]
