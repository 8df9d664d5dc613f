"""Serves the metrics of all services to Prometheus.

service.py      /metrics, and /metrics/tasks for single named tasks
exposition.py   collects the metrics, and limits the number of series

A new metric goes into `collect_metrics()` of the service that knows the number.
"""
