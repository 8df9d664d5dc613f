"""The web page of the mesh. Every node serves it.

service.py  /, /page/... and /v1/sessions
assets.py   the files as they are sent: without comment lines, and compressed
files/      the page itself: ES modules that use the public API, without a build
"""
