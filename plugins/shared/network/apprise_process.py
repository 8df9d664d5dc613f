"""Sends one alert with Apprise, in a process of its own, because Apprise takes 37 MB.

Standard input has the URL, the message and the arguments of `NetworkRules` as JSON, where other users cannot see them.
Standard output gets the service's answer if Apprise reports success. Otherwise it gets what Apprise was not allowed
to do.
"""

import importlib
import json
import mimetypes
import os
import socket
import sys
import sysconfig
import zoneinfo
from pathlib import Path
from typing import Any

from plugins.shared.network.net import NetworkRules

LOCAL_SERVICES = frozenset({"blink1", "dbus", "glib", "gnome", "macosx", "syslog", "windows"})
"""The modules of Apprise that notify the host itself. Most do so in C libraries, which no audit hook sees."""
MAX_ANSWER_BYTES = 1 << 16
"""The part of a receiver's answer that is examined."""
_PROGRAM_EVENTS = frozenset({"subprocess.Popen", "os.exec", "os.posix_spawn", "os.spawn", "os.system"})


class _Confinement:
    """An audit hook. It allows the addresses that `rules` allow, and the files of Python and its packages.

    Apprise has many clients, and options of its URLs name templates and keys, so no list of options would be complete.
    """

    def __init__(self, rules: NetworkRules) -> None:
        self._rules = rules
        packages = [entry for entry in sys.path if entry.endswith(("site-packages", "dist-packages", ".zip"))]
        paths = [sysconfig.get_path("stdlib"), *packages, *zoneinfo.TZPATH, *mimetypes.knownfiles, os.devnull]
        self._allowed = [Path(path).resolve() for path in paths]
        self.refusal = ""
        """The last thing that was refused."""

    def check_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("socket.connect", "socket.sendto"):
            self._check_address(arguments[1])
        elif event == "open" and not isinstance(arguments[0], int):
            self._check_file(Path(os.fsdecode(arguments[0])))
        elif event in _PROGRAM_EVENTS:
            self._refuse("it may not start a program")

    def _check_address(self, target: object) -> None:
        if not isinstance(target, tuple):
            self._refuse("it may not use a local socket")
            return
        for *_, address in socket.getaddrinfo(target[0], None):
            if reason := self._rules.find_block_reason(str(address[0])):
                self._refuse(f"the address {address[0]} is {reason}")

    def _check_file(self, path: Path) -> None:
        if not any(map(path.resolve().is_relative_to, self._allowed)):
            self._refuse("it may not use files of the node, such as a template or a key")

    def _refuse(self, reason: str) -> None:
        self.refusal = reason
        raise PermissionError(reason)


def _record_answers() -> list[bytes]:
    """Return a list that receives the body of each HTTP response from now on.

    For most services, Apprise looks only at the status, and it offers no way to get the response.
    """
    session = importlib.import_module("requests").Session
    send = session.send
    answers: list[bytes] = []

    def send_and_record(*arguments: Any, **options: Any) -> Any:
        response = send(*arguments, **options)
        answers.append(response.content[:MAX_ANSWER_BYTES] if response.ok else b"")
        return response

    session.send = send_and_record
    return answers


def main() -> int:
    """Return 0 if the message was sent."""
    import apprise

    url, message, arguments = json.load(sys.stdin)
    answers = _record_answers()
    confinement = _Confinement(NetworkRules(**arguments))
    sys.addaudithook(confinement.check_event)
    services = apprise.Apprise(url)
    if any(type(service).__module__.rpartition(".")[2] in LOCAL_SERVICES for service in services):
        sys.stdout.write("it may not notify the host of the node; choose a service in the network")
        return 1
    if services.notify(**message):
        if answers:  # the earlier ones may belong to a login
            sys.stdout.buffer.write(answers[-1])
        return 0
    sys.stdout.write(confinement.refusal)
    return 1
