"""A replacement for the search with mDNS, whose result the test chooses."""

from node.mesh.membership.mdns import MdnsAdvert


class FakeMdnsSearch:
    """What mDNS would find, and whether it was asked."""

    def __init__(self, *advertised: MdnsAdvert) -> None:
        self.found, self.asked = list(advertised), False

    async def __call__(self, seconds: float) -> list[MdnsAdvert]:
        assert seconds == 3.0
        self.asked = True
        return self.found
