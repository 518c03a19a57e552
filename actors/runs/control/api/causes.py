"""Decides which failures have the same cause, for the command line and the dashboard."""

import re
from collections.abc import Iterable
from functools import lru_cache

from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.executors.support.patterns import lazy_pattern

_EXIT = lazy_pattern(r"(exited with code \d.*?)(?: \((?:on|restart) [^()]*\)){0,4}$")
_CODE = lazy_pattern(
    r"(?i)(?<![a-z])(?:error(?: occurred)?|errno|(?:exit|return)?code|rc|status|signal"
    r"|http(?:error|/[\d.]++)?)[ =:('\"-]{1,6}\d++\b(?!\.\d)"
)
"""Matches a number that names an error, as in "exitcode: -9", "Errno 28" or "HTTP/1.1 503"."""
_DETAIL = lazy_pattern(
    r"\b(?:tmp\w{8}|0x[\da-f]++|[\da-f]{8,}+(?:-[\da-f]{4,12}){0,4})\b|(?<=\[rank)\d++"
    r"|(?<![\w.-])-?\d++(?:[.-]\d++)*+(?:e[+-]?\d++)?(?: ?[KMGT]i?B|m?s)?\b"
)
"""Matches a temporary name, address, hash, PyTorch rank, or a number that is no part of a word."""
_CUT = lazy_pattern(r"(.{40})…(.{79})")
"""Matches an output line that `shorten_middle` has cut to `QUOTED_MAX` characters."""
_HEAD_COMPARED, _TAIL_COMPARED = 30, 50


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

    Error codes, words and paths count.  Other numbers and the node's `own_words`, such as its name
    and settings, do not count, because they differ between the tasks that one bug has failed.
    """

    def without_text_at_cut(line: re.Match[str]) -> str:
        # A longer number pushes other text into the cut, so compare less of a side that has one.
        head, tail = (_blank_details(side, own_words) for side in line.groups())
        head = head if head == line[1] else head[:_HEAD_COMPARED]
        return f"{head}…{tail if tail == line[2] else tail[-_TAIL_COMPARED:]}"

    text = _blank_details(_CUT.sub(without_text_at_cut, error), own_words)
    return " ".join([*_CODE.findall(error), text])


def _blank_details(text: str, own_words: Iterable[str]) -> str:
    text = _DETAIL.sub("#", text)
    for word in (_DETAIL.sub("#", word) for word in own_words):
        if word.strip("#") and word in text:
            text = re.sub(rf"(?<![\w.]){re.escape(word)}(?!\w)", "#", text)
    return text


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
