"""Sends one alert with Apprise, in a process of its own, because Apprise takes 37 MB.

Standard input has the URL, the message and the arguments of `NetworkRules` as JSON, where other users cannot see them.
"""

import json
import socket
import sys
from typing import Any

from plugins.net import NetworkRules


def main() -> int:
    """Return 0 if the message was sent. Apprise has many clients, so the rules are applied to every socket."""
    import apprise

    url, message, arguments = json.load(sys.stdin)
    rules = NetworkRules(**arguments)

    def check_socket(event: str, given: tuple[Any, ...]) -> None:
        if event in ("socket.connect", "socket.sendto") and isinstance(given[1], tuple):
            for *_, address in socket.getaddrinfo(given[1][0], None):
                if reason := rules.find_block_reason(str(address[0])):
                    raise PermissionError(f"the address {address[0]} is {reason}")

    sys.addaudithook(check_socket)
    return int(not apprise.Apprise(url).notify(**message))
