"""Serves the metrics of all services to Prometheus.

routes.py       /metrics
exposition.py   collects the metrics, and limits the number of series
tasks.py        series for single named tasks

A new metric goes into `metrics()` of the service that knows the number.
"""
