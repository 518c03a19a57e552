"""Holds the rules in which a service that lists providers differs from such a job.

Its nodes queue like tasks, by `lives/backlog.py` and `lives/moves.py`.  But they never end, so:

- Nothing would bring them back to an earlier entry, or below a lowered `parallel`.
  `departures.py` makes them leave.
- No success would clear an entry that is set aside.  So a crash is no evidence against it, and
  unusable machines only pause it.  See `pauses.py`.
- A crash must not move them.  It ties a node to its entry until that refuses it.  See `crashes.py`.
- A repair may wait for room that only another repair can make.  See `repairs.py`.
"""
