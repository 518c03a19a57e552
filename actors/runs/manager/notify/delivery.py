"""Gives one notification to one target, within the target's time limit."""

import os
import selectors
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.runs.manager.chosen_provider import load_shape_with_provider
from cluster_reconciler.actors.runs.manager.notify.notification import Notification
from cluster_reconciler.actors.runs.shape_files.checks.notify import resolve_webhook_url
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import NotifyTarget, mask_urls
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.executors.kinds.paths import shape_file_base_folder
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.redaction.secret_references import ReferenceUnresolved
from cluster_reconciler.executors.redaction.secret_words import (
    node_secrets_to_mask,
    with_secrets_masked,
)
from cluster_reconciler.executors.support.durations import format_duration

_POST = sys.executable, "-I", str(Path(__file__).with_name("post.py"))
_LIMITED = sys.executable, "-IS", str(Path(__file__).with_name("limited.py"))
_BACKUP_DELAY_S = 1.0
"""The seconds past its timeout after which a notification command is killed by its own backup
timer.

The delay lets the reconciler's timeout fire first, which gives a clearer error message.
"""
_POLL_S = 0.02
_KEPT_BYTES = 4096


class DeliveryFailure(Struct, frozen=True):
    """The reason why a notification was not delivered."""

    cause: str
    may_pass: bool = False
    """Whether the delivery failure may be temporary, and it is safe to send the notification again.
    """


def redacted_target_label(target: NotifyTarget, file: LoadedShape) -> str:
    """Return a label for a notification target that reveals neither its URL nor its command."""
    if secret_references.needs_resolving(target.url):
        return f"the webhook {target.url}"
    keys = [other.key for other in file.notify]
    position = (
        f" of notify[{keys.index(target.key)}]" if len(keys) > 1 and target.key in keys else ""
    )
    return f"the {'webhook' if target.url else 'command'}{position}"


def secret_masker(file: LoadedShape) -> Callable[[str], str]:
    """Return a function that masks the shape file's secrets and webhook URLs in a text."""
    secrets: list[str] = []
    for group in file.shape.on_each_provider():
        # Skip secrets that cannot be resolved.  They need no masking, because this process cannot
        # have passed them to any node.
        with suppress(ReferenceUnresolved):
            known = secret_references.without_unset_plain_variables(group.boot.env)
            env = secret_references.resolve_env(known, group.boot.env_file)
            secrets += node_secrets_to_mask(group.boot, env)
    for target in file.notify:
        with suppress(ReferenceUnresolved):
            secrets.append(resolve_webhook_url(file.file, target))
    return lambda text: secret_references.mask(text, secrets)


def deliver(
    target: NotifyTarget,
    notification: Notification,
    file: LoadedShape,
    is_given_up: Callable[[], bool] = lambda: False,
) -> DeliveryFailure | None:
    """Send a notification by calling the target's webhook or running its command, without retrying.

    Return None on success, and a `DeliveryFailure` otherwise.  The delivery is aborted when the
    target's timeout expires, or when `is_given_up()` becomes true.
    """
    body = msgspec.json.encode(notification)
    deadline = monotonic() + target.timeout.total_seconds()

    def should_abort() -> bool:
        """Return whether the notification's delivery has timed out or been cancelled."""
        return monotonic() >= deadline or is_given_up()

    try:
        target = _with_webhook_url(target, file.file)
        if target.url:
            given = resolve_webhook_url(file.file, target).encode() + b"\n" + body
            code, stderr = _run_program_with_input(_POST, given, should_abort, "/", {})
        else:
            env = {
                "CLUSTER_RECONCILER_EVENT": notification.event,
                "CLUSTER_RECONCILER_MESSAGE": notification.message,
            }
            words = *_LIMITED, str(target.timeout.total_seconds() + _BACKUP_DELAY_S), target.command
            run_in = partial(_run_program_with_input, words, body + b"\n", should_abort, env=env)
            if not os.path.isdir(folder := shape_file_base_folder(file.file)):
                return _run_in_temp_folder(run_in, folder)
            code, stderr = run_in(folder)
    except ReferenceUnresolved as unresolved:
        return DeliveryFailure(unresolved.reason)
    except (OSError, UnicodeError) as error:
        return DeliveryFailure(f"it cannot be started: {error}")
    if code == 0:
        return None
    if code is None:
        late = "has not answered" if target.url else "was killed, because it had not ended"
        return DeliveryFailure(
            f"it {late} within {format_duration(target.timeout)}", bool(target.url)
        )
    last = with_secrets_masked(mask_urls(secret_masker(file)(stderr))).strip().rpartition("\n")[2]
    if target.url and last:
        return DeliveryFailure(last, code == os.EX_TEMPFAIL)
    ended = f"it exited with code {code}" if code > 0 else f"it was ended by signal {-code}"
    return DeliveryFailure(f"{ended}: {one_line(last, 200)}" if last else ended)


def _with_webhook_url(target: NotifyTarget, file: str) -> NotifyTarget:
    """Return the notification target with its webhook URL filled in.

    Saved runs do not store URLs, so the URL may have to be read from the shape file again.  Raises
    ReferenceUnresolved if the file no longer has this target.
    """
    if not target.is_redacted:
        return target
    loaded = load_shape_with_provider(file, advises=False).loaded
    for written in loaded.notify if loaded else ():
        if written.key == target.key:
            return written
    raise ReferenceUnresolved(
        f"cannot send the notification: its URL was removed from {file}; restore the URL under "
        "`notify`"
    )


def _run_in_temp_folder(
    run_in: Callable[[str], tuple[int | None, str]], gone: str
) -> DeliveryFailure | None:
    """Run a notification command in a temporary folder, because its own folder `gone` was deleted.

    Return None on success.  Leaving files in the temporary folder counts as a failure, because they
    will be lost.
    """
    with TemporaryDirectory(ignore_cleanup_errors=True) as empty:
        if run_in(empty)[0] == 0 and not os.listdir(empty):
            return None
    return DeliveryFailure(
        f"its folder {one_line(gone)} is gone, and it did not work in an empty one"
    )


def _run_program_with_input(
    words: Sequence[str],
    given: bytes,
    is_over: Callable[[], bool],
    folder: str,
    env: Mapping[str, str],
) -> tuple[int | None, str]:
    """Run a program with this input, killing it once `is_over()` is true.  Raises OSError.

    Returns the exit code (None if it was killed) and the end of its stderr.
    """
    stderr = b""
    with (
        selectors.DefaultSelector() as pipes,
        subprocess.Popen(
            words,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            cwd=folder,
            env={**os.environ, **env},
            start_new_session=True,
        ) as process,
    ):
        assert process.stdin is not None and process.stderr is not None, "they are pipes"  # noqa: PT018
        try:
            os.set_blocking(process.stdin.fileno(), False)
            pipes.register(process.stdin, selectors.EVENT_WRITE)
            pipes.register(process.stderr, selectors.EVENT_READ)
            code = None
            # Wait for the exit code and not for EOF, since a child may keep the pipes open.
            while code is None and not is_over():
                code = process.poll()
                for key, _ in pipes.select(_POLL_S if code is None else 0):
                    if key.fileobj is process.stderr:
                        more = os.read(key.fd, 1 << 16)
                        stderr = (stderr + more)[-_KEPT_BYTES:]
                    else:
                        more = given = _write_without_blocking(key.fd, given)
                    if not more:
                        pipes.unregister(key.fileobj)
                if not given:
                    process.stdin.close()
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(process.pid, signal.SIGKILL)
    return code, stderr.decode(errors="replace")


def _write_without_blocking(pipe: int, data: bytes) -> bytes:
    """Write as much of `data` as the pipe accepts now, and return the rest."""
    try:
        return data[os.write(pipe, data) :]
    except BlockingIOError:
        return data
    except BrokenPipeError:
        # The command has closed its stdin, which is fine: it need not read the notification.
        return b""
