"""Lets other processes of the same user see and change a run: its folder, socket and client."""

PROJECT_FILE = "cluster.toml"
"""The default shape file."""

PARALLEL = 32
"""The default number of nodes that `exec` and `cp` work on at the same time."""
