"""Names each mode of a start as its user writes it: on the command line, or in Python."""

from collections.abc import Mapping

from cluster_reconciler.messages.start_mode import Mode

Wording = Mapping[Mode, str]
"""The words for each mode that resumes.  Advice takes one of these, and decisions never do."""

FLAGS: Wording = {Mode.RESUME: "--resume", Mode.STALE: "--stale", Mode.FAILED: "--failed"}
ARGUMENTS: Wording = {**FLAGS, Mode.RESUME: "resume=True", Mode.STALE: 'resume="stale"'}
