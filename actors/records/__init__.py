"""Writes and reads the lasting records of jobs.  See docs/reference/records.md."""
