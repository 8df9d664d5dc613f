"""Prepares nodes for a scheduled run: a job of the kind "warm" starts a worker, loads the plugins and lets the source
connect. It has no lease and leaves no fact. If it fails, or is lost, the run does the same work itself.
"""
