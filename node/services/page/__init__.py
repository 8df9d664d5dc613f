"""The web page of the mesh. Every node serves it.

service.py  /, /page/... and /v1/sessions
files/      the page itself: ES modules that use the public API, without a build
"""
