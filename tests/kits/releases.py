"""Unpacks the builds of earlier releases from the Git history."""

import fcntl
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.kits.documents import HERE, read


def released_commits():
    """Return the commit of each version in the changelog, the newest first."""
    commits = {}
    for section in read("CHANGELOG.md").split("\n## ")[1:]:
        if not section.startswith("[Unreleased]"):
            found = re.match(r"\[(.+?)\].*\n\nCommit `(\w+)`", section)
            assert found, f"the changelog names no commit below {section.splitlines()[0]}"
            commits[found[1]] = found[2]
    return commits


LAST_VERSION, LAST_RELEASE = next(iter(released_commits().items()))


def require_commit(commit, repository=HERE):
    """Return the full id of a commit.  If it is missing, skip the test, but in CI fail it."""
    full_id = full_id_of(commit, repository)
    if full_id is None:
        why = f"the commit {commit} is not in this clone; fetch the full history"
        if os.environ.get("CI") or os.environ.get("REQUIRE_SERVICES"):
            pytest.fail(why)
        pytest.skip(why)
    return full_id


def released_build(commit=LAST_RELEASE, repository=HERE):
    """Return the folder for PYTHONPATH.  All tests share it, so none may edit it."""
    full_id = require_commit(commit, repository)
    builds = repository / "build" / "releases"
    builds.mkdir(parents=True, exist_ok=True)
    with (builds / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (builds / full_id).exists():
            # An interrupted test must not leave half a build.
            with tempfile.TemporaryDirectory(dir=builds) as scratch:
                unpack(full_id, Path(scratch, "new"), repository).rename(builds / full_id)
    return builds / full_id


def unpack(commit, folder, repository=HERE):
    """Write a build into a new folder and return that, or None if the commit is missing."""
    if full_id_of(commit, repository) is None:
        return None
    parts = "actors", "decider", "executors", "messages"
    archive = subprocess.check_output(["git", "-C", repository, "archive", commit, *parts])
    package = folder / "cluster_reconciler"
    package.mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", package], input=archive, check=True)
    shutil.copytree(package / "actors" / "front", package, dirs_exist_ok=True)
    return folder


def build_of_process(pid):
    """Return the folder of the release that a process has on its path, or None if it has none."""
    variables = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    for variable in variables:
        name, _, value = variable.partition("=")
        if name == "PYTHONPATH" and Path(value).match("build/releases/*"):
            return Path(value)
    return None


def full_id_of(commit, repository=HERE):
    """Return the full id of a commit, or None if this clone lacks it."""
    if not (repository / ".git").exists():
        return None
    words = ["git", "-C", repository, "rev-parse", "--quiet", "--verify", f"{commit}^{{commit}}"]
    found = subprocess.run(words, capture_output=True, text=True, check=False)
    assert found.returncode in (0, 1), found.stderr
    return found.stdout.strip() or None
