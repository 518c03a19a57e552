"""Lets other processes of the same user see and change a run: its folder, socket and client.

`api` defines the requests and reports, `server.py` and `client` are the two ends of the socket, and
`run_dir` handles the run's files.  Read `api/protocol.py` first.
"""

PROJECT_FILE = "cluster.toml"
"""The default shape file."""

PARALLEL = 32
"""The default number of nodes that `exec` and `cp` work on at the same time."""
