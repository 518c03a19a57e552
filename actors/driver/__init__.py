"""The driver, which owns the cluster's state: it applies messages, plans, and reports events."""
