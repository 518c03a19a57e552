"""Keeps the proof that nothing was started on a machine, which makes the machine's loss free.

"No answer" and "no output" prove nothing, because a request can arrive although its answer is lost.
So each request is recorded here before it is sent.
"""

from cluster_reconciler.messages import AttemptIdentity


class StartEvidence:
    """Records for which users one machine may have been asked to start `setup` or a command.

    A user is the machine's own node, or a task that takes a turn on it.
    """

    def __init__(self) -> None:
        self._requested: set[AttemptIdentity] = set()
        self._unrequested_earlier: set[AttemptIdentity] = set()
        self._stored: set[AttemptIdentity] = set()

    def record_request(self, user: AttemptIdentity) -> None:
        """Record that a start request is about to be sent, or that the machine knows of one."""
        self._requested.add(user)

    def record_stored_start(self, user: AttemptIdentity) -> None:
        """Record that a start request is about to be left on a shared disk for the machine."""
        self._stored.add(user)

    def record_withdrawal(self, user: AttemptIdentity) -> None:
        """Record that the stored request was deleted before the machine took it."""
        self._stored.discard(user)

    def record_incomplete_upload(self, user: AttemptIdentity) -> None:
        """Record that the machine still lacks the user's files, and knows of no start.

        A start is requested only after the upload.  So no earlier reconciler has sent one, not even
        one that is still on its way.
        """
        self._unrequested_earlier.add(user)

    def proves_unsent(self, user: AttemptIdentity, *, is_inherited: bool) -> bool:
        """Return whether it is certain that no start request has been sent for this user.

        `is_inherited` means that an earlier reconciler, or the machine itself, could have sent one.
        """
        is_known = not is_inherited or user in self._unrequested_earlier
        return is_known and user not in self._requested and user not in self._stored
