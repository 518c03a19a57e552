"""Keeps a command from printing the same advice for each node that fails."""

lazy from cluster_reconciler.executors.node.keeper.command import ADVICE


class RepeatedAdviceFilter:
    """Removes the advice that the same command has already printed.

    Only the keeper's known advice counts, since the user's errors and commands have semicolons too.
    """

    def __init__(self) -> None:
        self._given: set[str] = set()

    def without_repeats(self, text: str) -> str:
        """Return the text, which is about to be printed, with each advice at most once in all."""
        if "; " not in text:
            return text
        for clause in (f"; {advice}" for advice in ADVICE):
            before, first, after = text.partition(clause)
            if first:
                text = before + ("" if clause in self._given else first) + after.replace(clause, "")
                self._given.add(clause)
        return text
