"""Checks the key `notify`.  Error messages never quote a URL, which may be secret."""

from cluster_reconciler.actors.shapes.faults import Unresolved
from cluster_reconciler.actors.shapes.schema.notify_targets import (
    EVENTS,
    EXAMPLE,
    NotifyTarget,
    Written,
    is_url,
    targets_of,
)
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path, entries
from cluster_reconciler.executors.kinds.paths import full_reference
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.text import nearest, quoted

TARGETS_MAX = 10

_URL = 'a URL that begins with https:// or http://, or "env:NAME" or "file:PATH"'


def judge_notify(document: Document, written: Written) -> None:
    """Check the address and events of each notification target."""
    if len(targets := targets_of(written)) > TARGETS_MAX:
        document.fault(("notify",), f"at most {TARGETS_MAX} targets", str(len(targets)))
        return
    first: dict[str, Path] = {}
    for path, target in targets.items():
        if not document.has_fault(path):
            _judge_address(document, path, target)
        if target.key and first.setdefault(target.key, path) != path:
            remedy = "list all its events in one `on`"
            document.conflict(path, "this target is listed twice", remedy)
        for key_path, name in entries(document, (*path, "on"), target.on):
            if name not in EVENTS:
                expected = f"one of {', '.join(EVENTS)}"
                document.fault(key_path, expected, quoted(name), nearest=nearest(name, EVENTS))
        if (*path, "on") in document.positions and not (target.on or document.has_fault(path)):
            document.fault((*path, "on"), "an event", "none", hint="leave it out for all events")


def _judge_address(document: Document, path: Path, target: NotifyTarget) -> None:
    key_path = (*path, "url") if (*path, "url") in document.positions else path
    if target.url and target.command:
        document.conflict(path, "a target has url or command", "write [[notify]] for each")
    elif not (target.url or target.command.strip()):
        document.fault(path, "a webhook or a command", "none", hint=f"such as {EXAMPLE}")
    elif "\0" in target.command:
        document.fault(path, "a text without NUL", "the character U+0000")
    elif secret_references.is_read(target.url):
        try:
            url_of(document.file, target)
        except secret_references.ReferenceUnresolved as unresolved:
            text = f"this webhook gets no notifications: {unresolved.reason}"
            document.caution(key_path, text, Unresolved)
    elif target.url and not is_url(target.url):
        hint = 'for a command, write { command = "..." }' if key_path == path else None
        document.fault(key_path, _URL, "another text", hint=hint)
    elif target.url:
        remedy = 'to keep it secret, write "env:NAME" or "file:PATH"'
        document.notice(key_path, f"whoever sees this URL may be able to post to it; {remedy}")


def url_of(file: str, target: NotifyTarget) -> str:
    """Return a webhook's URL, resolving an `env:` or `file:` reference.

    Raises ReferenceUnresolved if the reference cannot be read or holds no URL.
    """
    url = secret_references.resolve(full_reference(file, target.url)).strip()
    if not is_url(url):
        cause = f"{target.key} holds no URL that begins with https:// or http://"
        raise secret_references.ReferenceUnresolved(f"{cause}; correct it")
    return url
