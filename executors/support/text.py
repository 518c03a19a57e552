"""Quotes user input in error messages, and suggests corrections for misspelt words."""

import json
from collections.abc import Iterable, Sequence


def printable(text: str) -> str:
    """Return the text with control characters escaped."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def closest_match(word: str, known: Iterable[str]) -> str | None:
    """Return the known word that is most similar to `word`, or None if none is similar."""
    # Import late, because difflib is slow to load and is only needed for error messages.
    from difflib import get_close_matches  # noqa: PLC0415

    return next(iter(get_close_matches(word[:100].lower(), known, n=1)), None)


def quoted(text: str) -> str:
    """Return the text in double quotes: on one line, shortened, and safe for a terminal."""
    written = json.dumps(shortened(text), ensure_ascii=False)
    return printable(written.replace("\\\\", "\\"))


def join_first_few(names: Sequence[str], most: int = 5, between: str = ", ") -> str:
    """Join the first few names, and say how many more there are."""
    more = len(names) - most
    if more <= 0:
        return between.join(names)
    rest = f" and {more} more" if between == ", " else f" (and {more} more)"
    return between.join(names[:most]) + rest


def shortened(text: str, length: int = 60) -> str:
    """Return the text, with dots in place of its end if it is too long."""
    return text if len(text) <= length else f"{text[: length - 3]}..."
