"""The rules for groups with a lifecycle: restarts on the same machine, jobs, gangs and pipelines.

Pools and the choice among listed providers belong here too.  Read `rules.py` first, which decides a
node's next step, and then `groups.py`, which summarises each group.
"""
