"""Checks the key `notify`.  Error messages never quote a URL, which may be secret."""

from cluster_reconciler.actors.runs.shape_files.faults import UnresolvedReferenceWarning
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import (
    EVENTS,
    EXAMPLE,
    NotifyTarget,
    Written,
    is_url,
    notify_targets_by_path,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path, items_with_paths
from cluster_reconciler.executors.kinds.paths import with_absolute_file_reference
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.support.text import closest_match, quoted

TARGETS_MAX = 10

_URL = 'a URL that begins with https:// or http://, or "env:NAME" or "file:PATH"'


def check_notify(document: Document, written: Written) -> None:
    """Check the address and events of each notification target."""
    if len(targets := notify_targets_by_path(written)) > TARGETS_MAX:
        document.add_fault(("notify",), f"at most {TARGETS_MAX} targets", str(len(targets)))
        return
    first: dict[str, Path] = {}
    for path, target in targets.items():
        if not document.has_fault(path):
            _check_url_or_command(document, path, target)
        if target.key and first.setdefault(target.key, path) != path:
            remedy = "list all its events in one `on`"
            document.report_conflict(path, "this target is listed twice", remedy)
        for key_path, name in items_with_paths(document, (*path, "on"), target.on):
            if name not in EVENTS:
                expected = f"one of {', '.join(EVENTS)}"
                document.add_fault(
                    key_path, expected, quoted(name), nearest=closest_match(name, EVENTS)
                )
        if (*path, "on") in document.positions and not (target.on or document.has_fault(path)):
            document.add_fault(
                (*path, "on"), "an event", "none", hint="leave it out for all events"
            )


def _check_url_or_command(document: Document, path: Path, target: NotifyTarget) -> None:
    """Check that a notification target has either a valid webhook URL or a command."""
    key_path = (*path, "url") if (*path, "url") in document.positions else path
    if target.url and target.command:
        document.report_conflict(
            path,
            "a notification target cannot have both url and command",
            "write [[notify]] for each",
        )
    elif not (target.url or target.command.strip()):
        document.add_fault(path, "a webhook or a command", "none", hint=f"such as {EXAMPLE}")
    elif "\0" in target.command:
        document.add_fault(path, "text without a NUL character", "the character U+0000")
    elif secret_references.needs_resolving(target.url):
        try:
            resolve_webhook_url(document.file, target)
        except secret_references.ReferenceUnresolved as unresolved:
            text = f"this webhook gets no notifications: {unresolved.reason}"
            document.add_caution(key_path, text, UnresolvedReferenceWarning)
    elif target.url and not is_url(target.url):
        hint = 'for a command, write { command = "..." }' if key_path == path else None
        document.add_fault(key_path, _URL, "another text", hint=hint)
    elif target.url:
        remedy = 'to keep it secret, write "env:NAME" or "file:PATH"'
        document.add_notice(
            key_path, f"anyone who sees this URL may be able to post to it; {remedy}"
        )


def resolve_webhook_url(file: str, target: NotifyTarget) -> str:
    """Return a webhook's URL, resolving an `env:` or `file:` reference.

    Raises ReferenceUnresolved if the reference cannot be read or holds no URL.
    """
    url = secret_references.resolve(with_absolute_file_reference(file, target.url)).strip()
    if not is_url(url):
        cause = f"{target.key} holds no URL that begins with https:// or http://"
        raise secret_references.ReferenceUnresolved(f"{cause}; correct it")
    return url
