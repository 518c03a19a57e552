"""Shares the latest line of a build with the nodes that wait for it, through `HOME/KEY.line`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

LOOK_S = 2.0


class LatestLine:
    """Holds the latest line of this process's build."""

    def __init__(self) -> None:
        self._text = ""
        self.mask: Callable[[str], str] = str

    def note(self, text: str) -> str:
        """Remember a line, and return it without secrets."""
        text = self.mask(text)
        self._text = text.strip() or self._text
        return text

    @contextmanager
    def shared(self, link: str, mask: Callable[[str], str]) -> Iterator[None]:
        """Keep the line in the file during the block.  Other nodes do not know our secrets."""
        self.mask = mask
        file = Path(f"{link}.line")
        try:
            with on_change(lambda: self._text, lambda text: file.write_text(text, "utf-8")):
                yield
        finally:
            with suppress(OSError):
                file.unlink()


LATEST = LatestLine()


def line_of(link: str) -> str:
    """Return the latest line of another node's build.  Raises OSError."""
    return Path(f"{link}.line").read_text("utf-8", "replace")


@contextmanager
def on_change(read: Callable[[], str], show: Callable[[str], object]) -> Iterator[None]:
    """Call `read` now and then during the block, and pass each new text to `show`."""
    is_over = threading.Event()

    def watch() -> None:
        shown = ""
        while not is_over.wait(LOOK_S):
            with suppress(OSError, UnicodeError):
                text = read()
                if text and text != shown:
                    show(text)
                    shown = text

    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
