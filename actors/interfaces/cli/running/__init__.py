"""The subcommands for a run that another process manages.

Examples are `status`, `logs`, `apply` and `down`.  Read `command.py` first.
"""
