"""Prometheus metrics of running clusters.  See docs/reference/monitoring.md.

Read `samples.py` first, which defines each metric.  The metrics that jobs report, such as a loss,
belong in `actors.results.series`.
"""
