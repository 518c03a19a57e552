"""Derives a package's version from Git, since a node's copy has no repository to ask."""

import os
import re
import subprocess
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import msgspec

from cluster_reconciler.executors.copied_files import run_git

MIRRORED_VERSIONS = ".git/mirrored-versions"
"""The file in a controller's mirror that holds the version of each package, by its folder."""
GIT_S = 5.0
_DESCRIBED = (
    r"(?i)(?:[\w/-]+?[-/])??v?(?P<release>\d+(?:\.\d+)*(?:[-.]?(?:a|alpha|b|beta|rc|post)\.?\d+)?)"
    r"(?P<dev>\.?dev\d*)?(?:\+[\w.]+)?-(?P<distance>\d+)-(?P<commit>g[0-9a-f]+)"
)


@lru_cache(maxsize=256)
def version_for(_snapshot: str, copy: str, folder: str) -> str:
    """Return `version_in`, but ask Git only once for all the tasks that run one snapshot."""
    return version_in(copy, folder)


def version_in(copy: str, folder: str) -> str:
    """Return the version of the package in that folder of `copy`, or "" if Git cannot tell.

    It follows the default scheme of setuptools-scm, without the mark for uncommitted edits.
    """
    with suppress(OSError, ValueError):
        mirrored = Path(copy, MIRRORED_VERSIONS).read_bytes()
        return msgspec.json.decode(mirrored, type=dict[str, str]).get(folder, "")
    path = os.path.join(copy, folder)
    described = _git(path, "describe", "--tags", "--long", "--abbrev=9", "--match=*[0-9]*")
    if tag := re.fullmatch(_DESCRIBED, described):
        return _after(tag)
    commit = _git(path, "rev-parse", "--short=9", "HEAD")
    if not commit:
        return ""
    return f"0.1.dev{_git(path, 'rev-list', '--count', 'HEAD') or 0}+g{commit}"


def _after(tag: re.Match[str]) -> str:
    release = tag["release"]
    if tag["distance"] == "0":
        return release + (tag["dev"] or "")
    if not tag["dev"]:
        release = re.sub(r"\d+$", lambda last: str(int(last[0]) + 1), release)
    return f"{release}.dev{tag['distance']}+{tag['commit']}"


def _git(folder: str, *words: str) -> str:
    with suppress(OSError, subprocess.SubprocessError):
        done = run_git(folder, *words, seconds=GIT_S)
        if done.returncode == 0:
            return os.fsdecode(done.stdout).strip()
    return ""
