"""Lets other processes of the same user see and change a run: its folder, socket and client."""

PROJECT_FILE = "cluster.toml"
"""The default shape file."""

PARALLEL = 32
"""On how many nodes of a group `exec` and `cp` work at a time, by default."""
