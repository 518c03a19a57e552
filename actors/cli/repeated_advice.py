"""Keeps a command from printing the same advice for each node that fails."""

from cluster_reconciler.actors.cli.repeated_causes import REMEMBERED_MAX, split_at_exit_message
from cluster_reconciler.messages.uncoded import advice_in_failure

_FAILURE_KINDS = {"failed", "retry", "given_up"}
SHORTEST_ADVICE = 25
"""A shorter clause is more likely a part of the program's own error message."""


class RepeatedAdviceFilter:
    """Removes the advice that an earlier line of the same command has given."""

    def __init__(self) -> None:
        self._given: set[str] = set()

    def in_event(self, kind: str, line: str) -> str:
        """Return the line of an event of this kind without repeated advice."""
        return self._in_failure(line) if kind in _FAILURE_KINDS else line

    def in_report(self, text: str) -> str:
        """Return a table or a summary without repeated advice.  Only some lines are failures."""
        return "\n".join(
            self._in_failure(line) if split_at_exit_message(line)[1] else self._without_given(line)
            for line in text.split("\n")
        )

    def _in_failure(self, line: str) -> str:
        """Return the line about a failure without known advice, and remember its new advice."""
        advice = [clause for clause in _clauses(line) if len(clause) >= SHORTEST_ADVICE]
        line = self._without_given(line)
        if len(self._given) < REMEMBERED_MAX:
            self._given.update(advice)
        return line

    def _without_given(self, line: str) -> str:
        for clause in self._given.intersection(_clauses(line)):
            line = line.replace(f"; {clause}", "", 1)
        return line


def _clauses(line: str) -> list[str]:
    """Return the clauses that follow the cause, without a trailing "(on HOST)"."""
    return advice_in_failure(split_at_exit_message(line)[1] or line)
