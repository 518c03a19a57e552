"""Lets one node build an environment, while the others wait and then share the outcome."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster_reconciler.executors.node.environments.installer import say
from cluster_reconciler.executors.node.environments.marker import (
    BUILT_FILE,
    BuildFailed,
    is_complete,
    is_environment,
    note_use,
    packages_in,
)
from cluster_reconciler.executors.node.environments.progress import LATEST, line_of, on_change


def build_once(link: str, build: Callable[[str], None], secrets: list[str]) -> None:
    """Build the environment, unless another node does so first.  Then share its outcome."""
    failure = Path(f"{link}.failed")
    earlier_failure = _stamp(f"{link}.failed")
    prefix = f"{link}.{os.uname().nodename}."
    with in_turn(link, "builds the same Python environment") as is_locked:
        if is_complete(link):
            return
        if _stamp(f"{link}.failed") not in (None, earlier_failure):
            raise BuildFailed(failure.read_text("utf-8"))
        for path in failure.parent.iterdir():
            if is_locked and str(path).startswith(prefix) and not (path / BUILT_FILE).exists():
                shutil.rmtree(path, ignore_errors=True)  # A killed build has left it.
        if is_environment(link):
            say(f"the packages in {os.path.realpath(link)} have changed since it was built")
        elif os.path.islink(link) and "UV_OFFLINE" not in os.environ:
            # What has purged it may have hit the cache too, whose files uv does not check.
            os.environ.setdefault("UV_NO_CACHE", "1")
        with suppress(FileNotFoundError):
            os.unlink(link)  # Its folder was removed or changed.
        folder = prefix + os.urandom(4).hex()
        try:
            with LATEST.shared(link, lambda line: masked(line, secrets)):
                build(folder)
            note_use(folder)
            Path(folder, BUILT_FILE).write_bytes(packages_in(folder))
            with suppress(OSError):  # After a crash, the link must not lead to empty files.
                subprocess.run(["sync", "-f", folder], stderr=subprocess.DEVNULL, check=False)
            with suppress(FileExistsError):
                os.symlink(os.path.basename(folder), link)
        except BuildFailed as error:
            # Without the folder's random name, equal failures read the same.
            text = str(error).replace(f"{folder}.files/", "").replace(folder, link)
            text = masked(text, secrets)
            failure.write_text(text, "utf-8")
            raise BuildFailed(text) from None
        finally:
            if os.path.realpath(link) != os.path.realpath(folder):
                shutil.rmtree(folder, ignore_errors=True)


def masked(text: str, secrets: list[str]) -> str:
    """Hide the `secrets`, and the login and query of every URL."""
    # An installer quotes a URL in its own way, so a token in its path is also looked for alone.
    tokens = (token for secret in secrets for token in re.findall(r"(?<=/)[\w-]{16,}", secret))
    for secret in sorted(filter(None, {*secrets, *tokens}), key=len, reverse=True):
        text = text.replace(secret, "***")
    text = re.sub(r"://[^\s/]*@", "://***@", text)
    text = re.sub(r"(://[^\s/]+/t/)[^\s/]+", r"\1***", text)  # The token of a conda channel.
    return re.sub(r"(://[^\s?]*\?)[^\s`'\")]+", r"\1***", text)


def _stamp(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None


@contextmanager
def in_turn(link: str, activity: str) -> Iterator[bool]:
    """Hold `link`'s lock, and say what its holder does meanwhile.  Yield whether it is locked."""
    with open(f"{link}.lock", "ab") as lock:
        yield _lock(lock.fileno(), link, activity)


def _lock(descriptor: int, link: str, activity: str) -> bool:
    """Wait for the lock.  Return False if the disk has no locks."""
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say(f"waiting for another node, which {activity}")
            with on_change(lambda: line_of(link), lambda line: say(f"another node: {line}")):
                fcntl.flock(descriptor, fcntl.LOCK_EX)
    except OSError:
        return False
    return True
