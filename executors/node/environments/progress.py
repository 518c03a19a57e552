"""Shares the latest line of a build with the nodes that wait for it, through `HOME/KEY.line`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

POLL_S = 2.0


class LatestBuildLine:
    """Holds the most recent line that the build of a Python environment has printed, to show as
    progress.
    """

    def __init__(self) -> None:
        self._text = ""
        self.mask: Callable[[str], str] = str

    def record_line(self, text: str) -> str:
        """Mask the secrets in a line of the installer's output, and return the result.  Unless the
        line is blank, keep it to show as progress.
        """
        text = self.mask(text)
        self._text = text.strip() or self._text
        return text

    @contextmanager
    def publishing(self, link: str, mask: Callable[[str], str]) -> Iterator[None]:
        """During the block, write the build's latest output line to a file for the nodes that wait.
        `mask` removes secrets first.
        """
        self.mask = mask
        file = Path(f"{link}.line")
        try:
            with watch_for_changes(lambda: self._text, lambda text: file.write_text(text, "utf-8")):
                yield
        finally:
            with suppress(OSError):
                file.unlink()


LATEST = LatestBuildLine()


def read_latest_line(link: str) -> str:
    """Return the latest output line of the node that is building the Python environment at the path
    `link`.  Raises OSError.
    """
    return Path(f"{link}.line").read_text("utf-8", "replace")


@contextmanager
def watch_for_changes(read: Callable[[], str], show: Callable[[str], object]) -> Iterator[None]:
    """Call `read` now and then during the block, and pass each new text to `show`."""
    is_over = threading.Event()

    def watch() -> None:
        """Poll `read` until the `with` block ends, and pass each new text to `show`."""
        shown = ""
        while not is_over.wait(POLL_S):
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
