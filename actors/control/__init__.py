"""Lets other processes of the same user see and change a run: its folder, socket and client."""

from typing import Literal

ResumeFlag = Literal["--resume", "--stale", "--failed"]
"""The option with which a start keeps the results of earlier starts."""

PROJECT_FILE = "cluster.toml"
"""The default shape file."""

PARALLEL = 32
"""The default number of nodes that `exec` and `cp` work on at the same time."""
