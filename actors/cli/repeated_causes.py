"""Quotes each cause of a failure once, so that a different cause stands out in a sweep."""

from cluster_reconciler.executors.patterns import lazy_pattern
from cluster_reconciler.messages.uncoded import Frame

_EXIT = lazy_pattern(
    r"(exited with code [1-9]\d*: )(.{30,}?)((?: \(on [^()]*\))?(?: \(restart \d+ in [^()]*\))?)$"
)
"""Matches the report of an exit whose quoted line is longer than a reference to it would be.  The
host is no part of the cause.
"""
_ANY_EXIT = lazy_pattern(r"(exited with code \d.*?)(?: \((?:on|restart) [^()]*\))*$")
REMEMBERED_MAX = 1000
REFERENCES_MAX = 20
"""Limits how often a repeated error is shortened to "same as NODE".

The error is then printed in full again, since its first copy has scrolled out of sight.
"""


class RepeatedCauses:
    """Remembers where each cause was printed.  It is not thread-safe."""

    def __init__(self) -> None:
        self._printed: dict[str, tuple[str, str, int]] = {}
        self._first_with: dict[tuple[str, str], str] = {}
        self._frames: set[Frame] = set()

    def is_new(self, frame: Frame) -> bool:
        """Return whether no earlier failure was raised at this place, and remember it."""
        # Each node has its copy of the code in another folder.
        place = frame._replace(file=frame.file.rpartition("/")[2])
        if place in self._frames:
            return False
        if len(self._frames) >= REMEMBERED_MAX:
            self._frames.clear()
        self._frames.add(place)
        return True

    def is_shared(self, text: str, node: str, group: str) -> bool:
        """Return whether another node of the group has exited with the cause that `text` quotes."""
        match = _ANY_EXIT.search(text)
        if match is None:
            return False
        if len(self._first_with) >= REMEMBERED_MAX:
            self._first_with.clear()
        return self._first_with.setdefault((group, match[1]), node) != node

    def shortened(self, text: str, node: str, when: str = "") -> str:
        """Return `text`, with a cause that was printed before replaced by a reference.

        Later lines refer to this line by `node` and `when`, such as " at 12:00:00".
        """
        match = _EXIT.search(text)
        if match is None:
            return text
        first, time, left = self._printed.get(match[2], ("", "", 0))
        if left:
            self._printed[match[2]] = first, time, left - 1
            earlier = "its try" if first == node else first
            return f"{text[: match.start(2)]}same as {earlier}{time}{match[3]}"
        if len(self._printed) >= REMEMBERED_MAX:
            self._printed.clear()
        self._printed[match[2]] = node, when, REFERENCES_MAX
        return text
