"""The subcommand `up`, which runs a cluster from a shape file and shows it live.

Read `command.py` first.  `detached.py` implements `up -d`.
"""
