"""Decodes users' files, quotes their input in error messages, and corrects misspelt words."""

import json
from collections.abc import Iterable, Sequence
lazy from difflib import get_close_matches

SAVE_AS_UTF8 = "save the file as UTF-8"


class NotUtf8(ValueError):
    """Raised if a file is not UTF-8 text.  The message omits the content, which may be secret."""

    def __init__(self, before: str, byte: int) -> None:
        super().__init__("the file is not UTF-8 text")
        self.before = before
        """The text before the first wrong byte."""
        self.byte = byte

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.before, self.byte), vars(self)


def is_utf8(text: str) -> bool:
    """Return whether the text can be encoded as UTF-8, which an environment variable may not be."""
    return not any("\ud800" <= character <= "\udfff" for character in text)


def decode_file(content: bytes) -> str:
    """Return the text of a user's file.  Raises NotUtf8."""
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotUtf8(error.object[: error.start].decode(), error.object[error.start]) from None
    # UTF-16 without a byte order mark can be valid UTF-8, with a NUL beside each letter.
    if "\0" in text:
        raise NotUtf8(text.partition("\0")[0], 0)
    return text


def printable(text: str) -> str:
    """Return the text with control characters escaped."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def closest_match(word: str, known: Iterable[str]) -> str | None:
    """Return the known word that is most similar to `word`, or None if none is similar."""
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
