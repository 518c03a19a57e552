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

from cluster_reconciler.executors.node.environments.installer import log_line
from cluster_reconciler.executors.node.environments.marker import (
    BUILT_FILE,
    BuildFailed,
    is_environment,
    is_environment_intact,
    package_listing,
    record_environment_use,
)
from cluster_reconciler.executors.node.environments.progress import (
    LATEST,
    read_latest_line,
    watch_for_changes,
)


def build_environment_once(
    link: str,
    build: Callable[[str], None],
    secrets: list[str],
    is_usable: Callable[[str], bool] = is_environment_intact,
) -> None:
    """Build the Python environment that `link` will point to, unless `is_usable(link)`.

    If another node is already building it, wait and use that build, or raise that build's error.
    """
    failure = Path(f"{link}.failed")
    earlier_failure = _mtime_ns(f"{link}.failed")
    prefix = f"{link}.{os.uname().nodename}."
    with hold_build_lock(link, "builds the same Python environment") as is_locked:
        if is_usable(link):
            return
        if _mtime_ns(f"{link}.failed") not in (None, earlier_failure):
            raise BuildFailed(failure.read_text("utf-8"))
        for path in failure.parent.iterdir():
            if is_locked and str(path).startswith(prefix) and not (path / BUILT_FILE).exists():
                # Remove the unfinished folder that a killed build has left.
                shutil.rmtree(path, ignore_errors=True)
        if is_environment(link):
            log_line(
                f"the packages in {os.path.realpath(link)} have changed since that environment "
                "was built, or were never recorded; building a new one"
            )
        elif os.path.islink(link) and "UV_OFFLINE" not in os.environ:
            # The environment was deleted, so rebuild it without uv's cache.  Whatever deleted it
            # may also have damaged the cache, and uv would not notice.
            os.environ.setdefault("UV_NO_CACHE", "1")
        with suppress(FileNotFoundError):
            # Remove the link to an unusable environment.  Its folder stays for running nodes.
            os.unlink(link)
        folder = prefix + os.urandom(4).hex()
        try:
            with LATEST.publishing(link, lambda line: mask_secrets(line, secrets)):
                build(folder)
            record_environment_use(folder)
            Path(folder, BUILT_FILE).write_bytes(package_listing(folder))
            # Flush first, so that the link does not lead to empty files after a crash.
            with suppress(OSError):
                subprocess.run(["sync", "-f", folder], stderr=subprocess.DEVNULL, check=False)
            with suppress(FileExistsError):
                os.symlink(os.path.basename(folder), link)
        except BuildFailed as error:
            # Remove the folder's random name, so that the same failure always has the same text.
            text = str(error).replace(f"{folder}.files/", "").replace(folder, link)
            text = mask_secrets(text, secrets)
            failure.write_text(text, "utf-8")
            raise BuildFailed(text) from None
        finally:
            if os.path.realpath(link) != os.path.realpath(folder):
                shutil.rmtree(folder, ignore_errors=True)


def mask_secrets(text: str, secrets: list[str]) -> str:
    """Hide the `secrets`, and the login and query of every URL."""
    # An installer may reformat a secret URL, so also mask each token in the URL's path separately.
    tokens = (token for secret in secrets for token in re.findall(r"(?<=/)[\w-]{16,}", secret))
    for secret in sorted(filter(None, {*secrets, *tokens}), key=len, reverse=True):
        text = text.replace(secret, "***")
    text = re.sub(r"://[^\s/]*@", "://***@", text)
    text = re.sub(r"(://[^\s/]+/t/)[^\s/]+", r"\1***", text)  # The token of a conda channel.
    return re.sub(r"(://[^\s?]*\?)[^\s`'\")]+", r"\1***", text)


def _mtime_ns(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None


@contextmanager
def hold_build_lock(link: str, activity: str) -> Iterator[bool]:
    """Keep other nodes from building at the path `link` during the `with` block.

    Yield False if the file system does not support locks.  While waiting for the lock, log that
    another node is busy with `activity`.
    """
    with open(f"{link}.lock", "ab") as lock:
        yield _lock_showing_progress(lock.fileno(), link, activity)


def _lock_showing_progress(descriptor: int, link: str, activity: str) -> bool:
    """Lock the open file `descriptor`, and log the progress of the node that holds it while
    waiting.  Return False if the file system does not support locks.
    """
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            log_line(f"waiting for another node, which {activity}")
            with watch_for_changes(
                lambda: read_latest_line(link), lambda line: log_line(f"another node: {line}")
            ):
                fcntl.flock(descriptor, fcntl.LOCK_EX)
    except OSError:
        return False
    return True
