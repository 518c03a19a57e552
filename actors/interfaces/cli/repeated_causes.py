"""Quotes each cause of a failure once, so that a different cause stands out in a sweep."""

from cluster_reconciler.actors.runs.control.api.causes import cause_key, split_at_exit_message
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.messages.uncoded import TracebackFrame

_EXIT = lazy_pattern(
    r"(exited with code [1-9]\d*: )(.{30,}?)((?: \(on [^()]*\))?(?: \(restart \d+ in [^()]*\))?)$"
)
"""Matches the report of an exit whose quoted line is longer than a reference to it would be.  The
host is no part of the cause.
"""
REMEMBERED_MAX = 1000
REFERENCES_MAX = 20
"""Limits how often a repeated error is shortened to "same as NODE".

The error is then printed in full again, since its first copy has scrolled out of sight.
"""


class RepeatedErrorTracker:
    """Remembers which error messages were printed, to shorten repeats.  It is not thread-safe."""

    def __init__(self) -> None:
        self._printed: dict[str, tuple[str, int]] = {}
        self._first_with: dict[tuple[str, str], str] = {}
        self._frames: set[TracebackFrame] = set()

    def is_new_error_location(self, frame: TracebackFrame) -> bool:
        """Record a failure's source location, and return whether it is seen for the first time."""
        # Compare only the file's name, because each node has the code in a different folder.
        place = frame._replace(file=frame.file.rpartition("/")[2])
        if place in self._frames:
            return False
        if len(self._frames) >= REMEMBERED_MAX:
            self._frames.clear()
        self._frames.add(place)
        return True

    def is_error_shared_in_group(self, text: str, node: str, group: str) -> bool:
        """Record the error in `text`, and return whether another node of `group` had it first."""
        if not (error := split_at_exit_message(text)[1]):
            return False
        if len(self._first_with) >= REMEMBERED_MAX:
            self._first_with.clear()
        return self._first_with.setdefault((group, cause_key(error, node)), node) != node

    def abbreviate_repeat(self, text: str, node: str) -> str:
        """Return a node's error `text`, with an already printed cause cut to "same as NODE"."""
        match = _EXIT.search(text)
        if match is None:
            return text
        first, left = self._printed.get(match[2], ("", 0))
        if left:
            self._printed[match[2]] = first, left - 1
            return f"{text[: match.start(2)]}same as {first}{match[3]}"
        if len(self._printed) >= REMEMBERED_MAX:
            self._printed.clear()
        self._printed[match[2]] = node, REFERENCES_MAX
        return text
