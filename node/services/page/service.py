"""The web page of the mesh, which every node serves, and its sign-in codes and sessions."""

from node.service import Service
from node.services.page import routes


class Page(Service):
    routes = routes.ROUTES
