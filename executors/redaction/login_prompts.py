"""Finds the prompt of a login program that waits for the user, and keeps it out of notifications.

A prompt may hold a one-time code.  Messages therefore quote it between two marks, which survive
wherever the message is stored or quoted, and `hide_prompts` removes what stands between them.
"""

import re

from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.executors.support.text import printable, shortened

PROMPT_LENGTH_MAX, WORD_LENGTH_MAX = 240, 120
"""The most characters quoted of a prompt, and of one URL in it.  The advice must still fit."""

_LOG_IN = r"(?:log[ -]?in|sign[ -]?in|authenticat\w+|authori[sz]e)"
_VISIT = r"(?:visit\w*|open|go to|navigate to)"
_ASKS = lazy_pattern(
    rf"(?i)\bbrowser\b|\bfollowing (?:URL|link)|\b(?:enter|one-time)\b.{{0,30}}\bcode\b"
    rf"|\b{_LOG_IN}\b.{{0,20}}\b(?:{_VISIT}\b|at:? http)|\b{_VISIT}\b.*\b(?:to|for) {_LOG_IN}\b"
)
"""Matches a request to log in.  A URL alone is none, because banners and hints have URLs too."""
_DETAIL = lazy_pattern(r"(?i)https?://|\bcode\b")
_ERROR = lazy_pattern(r'\b(?:Get|Post) \\?"https?://')
"""Matches a failed request of a Go program such as `kubectl`.  Its URL may name a login page."""
_COLOUR = lazy_pattern(r"\x1b\[[\d;]*m")
_QUOTED = lazy_pattern("⟦[^⟧]*⟧?|^[^⟦]*⟧")
"""Matches a quoted prompt, even if a shortened message has lost one of its marks."""


def quote_prompt(output: str, *, has_ended: bool = False) -> str:
    """Return the login prompt in a program's output, quoted for a message, or "" if it has none.

    If the program `has_ended`, the prompt must be its last output.  Otherwise something else has
    failed after the prompt.
    """
    lines = [line.strip() for line in _COLOUR.sub("", output[-8192:]).splitlines() if line.strip()]
    prompt: list[str] = []
    is_in_prompt = False
    for line in lines:
        is_announced = is_in_prompt and prompt[-1].endswith(":")
        is_in_prompt = not _ERROR.search(line) and bool(
            is_announced or _ASKS.search(line) or _DETAIL.search(line)
        )
        if is_in_prompt:
            prompt.append(line)
    is_prompt = any(map(_ASKS.search, prompt)) and any(map(_DETAIL.search, prompt))
    if not is_prompt or (has_ended and not is_in_prompt):
        return ""
    # Replace semicolons, at which messages are split into a cause and advice.
    words = re.sub("[⟦⟧]|;(?= )", ",", " ".join(prompt)).split()
    text = " ".join(shortened(word, WORD_LENGTH_MAX) for word in words)
    return f"⟦ {shortened(printable(text), PROMPT_LENGTH_MAX)} ⟧"


def quotes_prompt(message: str) -> bool:
    """Return whether the message quotes a login prompt."""
    return _QUOTED.search(message) is not None


def hide_prompts(message: str) -> str:
    """Return the message without the login prompts that it quotes."""
    return _QUOTED.sub("(its prompt is not sent)", message)
