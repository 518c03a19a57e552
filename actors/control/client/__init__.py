"""Finds a run from another process, and queries, changes or shuts down that run."""
