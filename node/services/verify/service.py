"""Checks that the mesh still holds what was written, and repairs it."""

from node.config.stores import MIRRORS
from node.service import Host, Service
from node.services.verify import routes
from node.services.verify.verifier import Verifier


class Verify(Service):
    routes = routes.ROUTES

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        mirrors = [name for name in MIRRORS if name in host.config.stores]
        verifier = Verifier(host.core, host.driver, host.roots, mirrors)
        self.parts = (verifier,)
        self.calls = verifier.operations()
