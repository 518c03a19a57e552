"""Gives an installer its files, runs it, and finds the error in its output."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import zlib
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster_reconciler.executors.node.environments.advice import on_network
from cluster_reconciler.executors.node.environments.backend_errors import cause_in
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.progress import LATEST
from cluster_reconciler.executors.node.environments.sites import LAYER_VARIABLE

ERROR_LINES = 6
_ASIDE = "ERROR: Ignored the following|\u2502.*(would require|can be installed;)$"
"""Matches the long lists of versions that pip and mamba print before the real cause."""


def files_in(packed: str) -> dict[str, bytes]:
    """Return the contents of the packed files by name.  The reconciler may have sent none."""
    data = Path(packed).read_bytes()
    files = json.loads(zlib.decompress(b64decode(data))) if data else {}
    return {path: b64decode(content) for path, content in files.items()}


def files_here() -> dict[str, bytes]:
    """Return the contents of the files in the current folder by name."""
    return {path.name: path.read_bytes() for path in Path().iterdir() if path.is_file()}


def text_of(path: str) -> str:
    """Return the text of a file, or "" if it cannot be read."""
    with suppress(OSError):
        return Path(path).read_text("utf-8", "replace")
    return ""


@contextmanager
def among_files(packed: str, name: str, folder: str) -> Iterator[None]:
    """Work in a new `folder` with the packed files.  Raises BuildFailed.

    Afterwards it is removed, and the current folder and the variables are as they were.
    """
    variables = dict(os.environ)
    origin = os.getcwd()
    shutil.rmtree(folder, ignore_errors=True)
    os.mkdir(folder, 0o700)
    try:
        if name:
            _unpack(packed, name, folder)
        # What only this group's variables make importable must not count as installed.
        os.environ.pop("PYTHONPATH", None)
        os.environ.pop(LAYER_VARIABLE, None)
        os.chdir(folder)
        yield
    finally:
        os.chdir(origin)
        os.environ.clear()
        os.environ.update(variables)
        shutil.rmtree(folder, ignore_errors=True)


def _unpack(packed: str, name: str, folder: str) -> None:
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

    Raises BuildFailed, which quotes a failed backend, or else from the first line that matches
    `error_start`, and adds what `advise` makes of the whole output.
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
        if cause := cause_in(lines):
            raise BuildFailed(cause + advice)
        lines = [line for line in lines if not re.match(_ASIDE, line)]
        starts = (n for n, line in enumerate(lines) if re.match(error_start, line))
        error = lines[next(starts, -1) :][:ERROR_LINES]
        raise BuildFailed(" ".join(error) + advice or f"{words[0]} has failed without a word")


def say(text: str) -> None:
    """Write a line to the node's log."""
    os.write(1, f"{LATEST.note(text)}\n".encode("utf-8", "replace"))
