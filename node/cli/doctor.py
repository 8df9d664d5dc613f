"""`collect doctor`: what is wrong with the mesh and its hosts, or why no node answers."""

import socket
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import msgspec

from collect_node.plugin.hosts import is_loopback
from collect_node.schema.cluster import Concern, Diagnosis
from collect_node.schema.tasks import NO_NODE
from node.cli.failures import FAILED, OK, UNREACHABLE, clean
from node.cli.output import emit
from node.cli.session import DEFAULT, Endpoint, Output, call

if TYPE_CHECKING:
    from collect_node import Client

WITHIN = 3.0


def doctor(*, output: Output = "table", endpoint: Endpoint = DEFAULT) -> int:
    """Check ports, clocks, disks, versions and more on all nodes. Each finding comes with its remedy.

    The exit code is 1 if there is a problem, and 0 if there are only warnings. For example:

        collect doctor
    """
    found = call(endpoint, _examine)
    if output == "table":
        for each in found:
            print(f"{each.state:<8} {each.check:<13} {clean(each.what)}")
            if each.remedy:
                print(f"{'':<22} remedy: {clean(each.remedy)}")
    else:
        emit(found, msgspec.to_builtins(found), output)
    if found[0].check == "connection":
        return UNREACHABLE
    return FAILED if any(each.state == "problem" for each in found) else OK


async def _examine(client: "Client") -> list[Diagnosis]:
    from collect_node import Unreachable

    try:
        health = (await client.get_cluster()).health
    except Unreachable as error:
        tried = (_connect(url, str(error)) for url in error.urls)
        return [
            Diagnosis(check="connection", state="problem", what=what, remedy=remedy) for what, remedy in tried
        ]
    mesh = list(map(_diagnose_concern, health.concerns if health else ()))
    mesh = mesh or [Diagnosis(check="mesh", state="good", what="all nodes work")]
    return mesh + await client.request("GET", "/v1/doctor", list[Diagnosis])


def _diagnose_concern(concern: Concern) -> Diagnosis:
    """A failed run is only a warning here, because it does not mean that the mesh or its hosts are set up wrongly."""
    is_problem = concern.failing and (concern.tenant is None or NO_NODE in concern.what)
    return Diagnosis(
        check="tasks" if concern.tenant else "mesh",
        state="problem" if is_problem else "warning",
        what=concern.what,
        remedy=concern.remedy,
    )


def _connect(url: str, reason: str) -> tuple[str, str]:
    """How far a connection attempt gets, and the remedy."""
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
        socket.create_connection((host, port), WITHIN).close()
    except (ValueError, socket.gaierror):
        return f"{url} names no known host and port", "correct --url, COLLECT_URL or the context"
    except ConnectionRefusedError:
        remedy = (
            "start a node with `collect-node`"
            if is_loopback(host)
            else "start the node, and set http.bind so that it answers other hosts"
        )
        return f"nothing listens on port {port} of {host}", remedy
    except OSError as error:
        return f"{host} does not answer: {error}", f"check the host, and allow TCP to port {port}"
    return (
        f"port {port} is open, but {reason}",
        "check that this is the port of http.bind, and whether it needs https:// and SSL_CERT_FILE",
    )
