"""Programs for a scheduler: the first process of a job or pod, and the relay on a login host.

Read `first_process.py` first.
"""
