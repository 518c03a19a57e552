"""Searches the user's files for the checks, without waiting for a disk that hangs."""

import threading
from collections.abc import Callable

HAZARD_SEARCH_S = 5.0
"""The limit on a search for hazards.  An ordinary project stays far below it on a busy computer."""


def search_on_thread(name: str, search: Callable[[], None], seconds: float | None) -> None:
    """Run `search` on a thread, and wait at most `seconds` for it, or to its end if that is None.

    Without a thread nothing is searched, because `status` must still load the shape file.
    """
    thread = threading.Thread(target=search, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        return
    thread.join(seconds)
