"""Decides which failures have the same cause, for the command line and the dashboard."""

import re
from collections.abc import Iterable
from functools import lru_cache

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.executors.support.patterns import lazy_pattern

_EXIT = lazy_pattern(r"(exited with code \d.*?)(?: \((?:on|restart) [^()]*\))*$")
_CODE = lazy_pattern(
    r"(?i)(?<![a-z])(?:(?:error|errno|code|status|signal)[ =]-?\d+"
    r"|(?:error|code|status|http(?:error|/[\d.]+)?)\W{1,3}[45]\d\d)\b(?!\.\d)"
)
"""Matches a number that names an error, as in "code 7", "Errno 28" or "HTTP/1.1 503"."""
_DETAIL = lazy_pattern(
    r"(?<![^\s'\"(=])/[^\s'\"]*/|\btmp\w{8}\b|-?[\da-f]*\d[\da-f.]*(?:[+-]\d+)?(?: ?[KMGT]i?B)?"
)
"""Matches a path's folders, a temporary file's name, or a number, hash or size."""


def split_at_exit_message(text: str) -> tuple[str, str]:
    """Split `text` into a prefix and the message "exited with code ...".

    A trailing "(on HOST)" or "(restart ...)" is dropped.  If there is no such message, return
    `(text, "")`.
    """
    match = _EXIT.search(text)
    return (text[: match.start()], match[1]) if match else (text, "")


@lru_cache(maxsize=2**15)
def cause_key(error: str, *own_words: str) -> str:
    """Return a text that is equal for errors with the same cause.

    Error codes count.  Other numbers, folders and the node's `own_words`, such as its settings, do
    not count, because they differ between the tasks that one bug has failed.
    """
    text = _DETAIL.sub("#", error)
    for word in (_DETAIL.sub("#", word) for word in own_words):
        if word.strip("#") and word in text:
            text = re.sub(rf"(?<![\w.]){re.escape(word)}(?![\w.])", "#", text)
    return " ".join([*_CODE.findall(error), text])


def number_causes(errors: Iterable[tuple[NodeView, str]]) -> dict[str, int]:
    """Return a number for each node's name.  Nodes whose errors have the same cause share one."""
    by_key: dict[str, int] = {}
    # Equal errors have one cause, even if one of them happens to contain its node's setting.
    by_error: dict[str, int] = {}
    numbers = {}
    for node, text in errors:
        error = split_at_exit_message(text)[1] or text
        if error not in by_error:
            key = cause_key(error, node.node, node.host or "", *node.values.values())
            by_error[error] = by_key.setdefault(key, len(by_key))
        numbers[node.node] = by_error[error]
    return numbers
