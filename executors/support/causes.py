"""Keeps a lasting warning on its latest cause, although each new text of a warning is an event."""

import math
import re

FIRST_HOLD_S, HOLD_MAX_S = 30.0, 600.0
"""The seconds for which a warning stays before it may go back to a cause that it has had.  They
double at each return, because two causes may alternate all night.
"""
_DETAILS = r"⟦[^⟧]*|\S*\d\S*"
"""Matches what varies between tries: a quoted login prompt, times, addresses, ports and ids."""


class CauseTracker:
    """Decides when one warning needs a new text.  It is not thread-safe."""

    def __init__(self) -> None:
        self._shown, self._shown_at = "", -math.inf
        self._seen: set[str] = set()
        self._hold = FIRST_HOLD_S

    def is_news(self, cause: str, now: float) -> bool:
        """Return whether to show `cause` at `now`, in seconds.  "" means that the trouble is over.

        Call this after every try, because a cause that has returned is not shown at once.
        """
        gist = re.sub(_DETAILS, "0", cause)
        if gist == self._shown:
            return False
        if not gist:
            self._seen, self._hold = set(), FIRST_HOLD_S
        elif gist not in self._seen:
            self._seen.add(gist)
        elif now < self._shown_at + self._hold:
            return False
        else:
            self._hold = min(2 * self._hold, HOLD_MAX_S)
        self._shown, self._shown_at = gist, now
        return True
