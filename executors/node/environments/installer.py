"""Gives an installer its files, runs it, and finds the error in its output."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import zlib
from base64 import b64decode
from collections.abc import Callable
from pathlib import Path

from cluster_reconciler.executors.node.environments.advice import on_network
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.progress import LATEST

ERROR_LINES = 6
_ASIDE = "ERROR: Ignored the following|\u2502.*(would require|can be installed;)$"
"""Matches the long lists of versions that pip and mamba print before the real cause."""


def files_in(packed: str) -> dict[str, bytes]:
    """Return the contents of the packed files by name.  The reconciler may have sent none."""
    data = Path(packed).read_bytes()
    files = json.loads(zlib.decompress(b64decode(data))) if data else {}
    return {path: b64decode(content) for path, content in files.items()}


def unpack(packed: str, name: str, folder: str) -> None:
    """Write the packed files to `folder`.  Raises BuildFailed."""
    files = files_in(packed)
    if not files:
        raise BuildFailed(f"{name} has changed since the run has read it; use `apply`")
    for path, content in files.items():
        file = Path(folder, path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)


def python_version(folder: str) -> str | None:
    """Return the version of an environment's Python, or None if it has none."""
    python = f"{folder}/bin/python"
    if not os.path.exists(python):
        return None
    words = python, "-I", "-S", "-c", "import sys; print(sys.version.split()[0])"
    return subprocess.run(words, capture_output=True, text=True, check=False).stdout.strip() or None


def run(
    *words: str,
    error_start: str = "(?i)error|\u00d7",
    advise: Callable[[str], str] = on_network,
    env: dict[str, str] | None = None,
) -> None:
    """Run an installer, and pass its output on.

    Raises BuildFailed, which quotes from the first line that matches `error_start`, and adds what
    `advise` makes of the whole output.
    """
    lines: list[str] = []
    with subprocess.Popen(
        words,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
    ) as process:
        for line in process.stdout or ():
            say(line.rstrip())
            if line.strip():
                lines.append(line.strip())
    if process.returncode == -signal.SIGKILL:  # Its last line then says nothing about the cause.
        raise BuildFailed("the installer was killed; check that it has enough memory")
    if process.returncode:
        advice = advise("\n".join(lines))
        lines = [line for line in lines if not re.match(_ASIDE, line)]
        starts = (n for n, line in enumerate(lines) if re.match(error_start, line))
        error = lines[next(starts, -1) :][:ERROR_LINES]
        raise BuildFailed(" ".join(error) + advice or f"{words[0]} has failed without a word")


def say(text: str) -> None:
    """Write a line to the node's log."""
    os.write(1, f"{LATEST.note(text)}\n".encode("utf-8", "replace"))
