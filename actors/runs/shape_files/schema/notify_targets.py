"""The key `notify`: where a run's notifications go."""

import re
from datetime import timedelta
from hashlib import blake2b
from typing import Annotated, Literal, get_args

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.kinds.key import Key, Path
from cluster_reconciler.executors.redaction.secret_references import MASK, begins_like_reference

Event = Literal[
    "succeeded", "failed", "stopped", "job_failed", "crash_loop", "stalled", "no_machines",
    "budget_low", "budget_spent", "machines_left", "idle", "test",
]  # fmt: skip
EVENTS: tuple[str, ...] = tuple(name for name in get_args(Event) if name != "test")
"""The event names that a notification target can list in `on`."""

TIMEOUT_MAX = timedelta(minutes=1)
EXAMPLE = 'notify = "env:WEBHOOK_URL"'
_LIKE_WEBHOOK = r"""["'<]?(
    [A-Za-z][\w+.-]*:// | (?i: https?[:/]+\S+$ | (env|file): )
    | (//)? (\S+@)? ([\w-]+(\.[\w-]+)+(:\d+)? | [\w-]+:\d+ | localhost) [/?] \S* $
    | (\$\{?\w+\}? | [A-Z0-9]+_[A-Z0-9_]+) ["']? $
)"""
"""A pattern for `notify` values that are meant as a webhook URL rather than as a shell command.

It also matches mistakes such as a URL without a scheme or a bare `$NAME`.  Run as a command, these
would fail only when a notification is due, and could print the secret URL.
"""
_PATH_AFTER_HOST = (
    r"""((?<![\w./-])([\w-]+(\.[\w-]+)+|localhost|https?:?|[\w-]+:\d+)[/?])[^\s'"]+"""
)


def _timeout_problem(value: timedelta) -> str | None:
    """Return None if the timeout is valid, or else a description of what is expected."""
    return None if timedelta(0) < value <= TIMEOUT_MAX else "a duration above 0, and at most 1m"


class NotifyTarget(Struct, frozen=True, omit_defaults=True):
    """`[notify]`: a webhook or a command that gets the notifications of a run."""

    url: Annotated[str, Key('A webhook: "env:NAME", "file:PATH", or the URL itself.')] = ""
    command: Annotated[
        str, Key("A shell command line, which gets the notification as JSON on stdin.")
    ] = ""
    on: Annotated[tuple[str, ...], Key("The events to send to this target.  Default: all.")] = ()
    timeout: Annotated[
        timedelta,
        Key(
            "The time limit of one delivery attempt, at most 1m.  Default: 10s.",
            expected=_timeout_problem,
        ),
    ] = timedelta(seconds=10)

    @property
    def key(self) -> str:
        """Return a string that identifies this notification target without revealing its URL.

        It stays the same when the target is saved to disk with its URL redacted.
        """
        stored = self.redacted_copy()
        return stored.url or stored.command

    @property
    def is_redacted(self) -> bool:
        """Return whether the URL or command was replaced by a digest to keep it secret."""
        return (self.url or self.command).startswith(MASK)

    def redacted_copy(self) -> NotifyTarget:
        """Return a copy that is safe to store or show: text with a URL is replaced by a digest."""
        return replace(self, url=_mask_if_url(self.url), command=_mask_if_url(self.command))


Written = tuple[str | NotifyTarget, ...] | str | NotifyTarget


def _mask_if_url(text: str) -> str:
    """Replace a text that contains a URL, which may be secret, by a mask and a short hash."""
    digest = blake2b(text.encode(errors="replace"), digest_size=4).hexdigest()
    return MASK + digest if "://" in text else text


def is_webhook(text: str) -> bool:
    """Return whether a `notify` string is meant as a webhook rather than as a command."""
    return begins_like_reference(text) or bool(re.match(_LIKE_WEBHOOK, text.strip(), re.VERBOSE))


def notify_targets_by_path(written: Written) -> dict[Path, NotifyTarget]:
    """Return every entry of `notify` as a `NotifyTarget`, by its key path in the file."""

    def to_target(entry: str | NotifyTarget) -> NotifyTarget:
        """Convert an item of `notify` to a `NotifyTarget`.  A string is a webhook or a command."""
        if isinstance(entry, NotifyTarget):
            return entry
        return NotifyTarget(url=entry) if is_webhook(entry) else NotifyTarget(command=entry)

    if isinstance(written, tuple):
        return {("notify", number): to_target(entry) for number, entry in enumerate(written)}
    return {("notify",): to_target(written)}


def is_url(text: str) -> bool:
    """Return whether the text is an HTTP or HTTPS URL."""
    return bool(re.fullmatch(r"(?i)https?://(?![/?#:])[!-~]+", text, re.ASCII))


def mask_urls(text: str) -> str:
    """Mask the URLs in a text, because any part of a webhook URL may be secret.

    In a URL without a scheme, only the path is masked.
    """
    text = re.sub(_PATH_AFTER_HOST, rf"\1{MASK}", text)
    return re.sub(r"""://[^\s'"]+""", f"://{MASK}", text)
