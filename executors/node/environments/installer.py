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

from cluster_reconciler.executors.node.environments.advice import network_advice
from cluster_reconciler.executors.node.environments.backend_errors import describe_build_failure
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.node.environments.progress import LATEST
from cluster_reconciler.executors.node.environments.sites import LAYER_VARIABLE

ERROR_LINES = 6
_VERSION_LISTS = "ERROR: Ignored the following|\u2502.*(would require|can be installed;)$"
"""Matches the long lists of versions that pip and mamba print before the real cause."""


def read_packed_files(packed: str) -> dict[str, bytes]:
    """Decode the archive of requirements files that the reconciler has sent, and return each file's
    content by name.  The archive, at the path `packed`, may be empty.
    """
    data = Path(packed).read_bytes()
    files = json.loads(zlib.decompress(b64decode(data))) if data else {}
    return {path: b64decode(content) for path, content in files.items()}


def read_current_folder() -> dict[str, bytes]:
    """Return the contents of the files in the current folder by name."""
    return {path.name: path.read_bytes() for path in Path().iterdir() if path.is_file()}


def read_text_or_empty(path: str) -> str:
    """Return the text of a file, or "" if it cannot be read."""
    with suppress(OSError):
        return Path(path).read_text("utf-8", "replace")
    return ""


@contextmanager
def in_unpacked_folder(packed: str, name: str, folder: str) -> Iterator[None]:
    """Unpack the archive of requirements files `packed` into a temporary `folder`, and run the
    block there.  Raises BuildFailed.

    Afterwards, delete the folder, and restore the current directory and the environment variables.
    """
    variables = dict(os.environ)
    origin = os.getcwd()
    shutil.rmtree(folder, ignore_errors=True)
    os.mkdir(folder, 0o700)
    try:
        if name:
            _unpack(packed, name, folder)
        # Unset the group's extra import paths, or the installer would skip the packages found
        # there, and the shared environment would lack them.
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
    """Extract the archive of requirements files `packed` into `folder`.  Raises BuildFailed."""
    files = read_packed_files(packed)
    if not files:
        raise BuildFailed(
            f"{name} has changed since the run loaded it; run `apply` to use the new version"
        )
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


def run_installer(
    *words: str,
    error_start: str = "(?i)error|\u00d7",
    advise: Callable[[str], str] = network_advice,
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
            log_line(line.rstrip())
            if line.strip():
                lines.append(line.strip())
    # Report a killed installer without quoting its output, which would not show the cause.
    if process.returncode == -signal.SIGKILL:
        raise BuildFailed("the installer was killed; check that it has enough memory")
    if process.returncode:
        advice = advise("\n".join(lines))
        if cause := describe_build_failure(lines):
            raise BuildFailed(cause + advice)
        lines = [line for line in lines if not re.match(_VERSION_LISTS, line)]
        starts = (n for n, line in enumerate(lines) if re.match(error_start, line))
        error = lines[next(starts, -1) :][:ERROR_LINES]
        raise BuildFailed(" ".join(error) + advice or f"{words[0]} has failed without any output")


def log_line(text: str) -> None:
    """Write a line to the node's log."""
    os.write(1, f"{LATEST.record_line(text)}\n".encode("utf-8", "replace"))
