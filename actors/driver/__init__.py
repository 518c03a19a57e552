"""The driver, which owns the cluster's state: it applies messages, plans, and reports events.

Rules belong in `decider`, and threads and timers in `actors.runtime`.  Read `driver.py` first.
"""
