"""The subcommands `trace` and `replay`, which print and replay a recorded trace.

Read `command.py` first.
"""
