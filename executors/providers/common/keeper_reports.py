"""Turns a keeper's reports into calls of a session's context.  Nothing here blocks."""

from typing import Any, cast

from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.protocol import State
from cluster_reconciler.executors.provider import BootstrapContext, Stream
from cluster_reconciler.messages import BootstrapFailed, BootstrapObserved, BootstrapStage

STAGES = {
    "verifying": BootstrapStage.BOOT_CHECKING,
    "running": BootstrapStage.SWACTOR_STARTING,
    "ready": BootstrapStage.WAITING_FOR_SWACTOR_JOIN,
}


class KeeperReports:
    """What has been heard of one started node."""

    def __init__(self, context: BootstrapContext) -> None:
        self.context = context
        self.reason: str | None = None
        """Why it ends, unless it was asked to."""
        self.asked_to_end = False
        """Its end is not reported then."""
        self.position = 0
        """How many lines of output have come."""
        self._gap = ""
        """Stands before the next line."""
        self._stage: BootstrapObserved | None = None

    def take(self, report: dict[str, Any]) -> None:
        """Raises KeyError, TypeError or ValueError for what is not the protocol."""
        match report["t"]:
            case "output":
                stream, text, self._gap = Stream(report["stream"]), self._gap + report["text"], ""
                for number, one in enumerate(lines := text.split("\n"), report["number"]):
                    self.context.output(stream, number, one)
                self.position = report["position"] + len(lines)
            case "gap":
                self._gap = f"[{report['lines']} lines are not shown; see its log] "
            case "state":
                self.take_state(cast("State", report))
            case "warning":
                logger.warning("{}: {}", self.context.identity.node, report["text"])
            case "refused":
                self.fail(report["reason"])

    def take_state(self, state: State) -> None:
        """Report its stage, or why it ends."""
        if state["reason"] is not None:
            self.fail(state["reason"])
        if (stage := STAGES.get(state["stage"])) is not None:
            lines = state["lines"]
            self._stage = BootstrapObserved(
                self.context.session_id, stage, lines["stdout"], lines["stderr"]
            )
            self.context.report(self._stage)

    def fail(self, reason: str) -> None:
        """The node has ended.  The first reason counts."""
        if self.reason is None:
            self.reason = reason
            self._tell_end()

    def repeat(self) -> None:
        """Repeat the latest stage and the end, since the first reports may have been lost."""
        if self._stage is not None:
            self.context.report(self._stage)
        self._tell_end()

    def _tell_end(self) -> None:
        """Reports both a failed bootstrap and a lost node.  The driver uses the first until the
        hand-over, and the second after it."""
        if self.reason is not None and not self.asked_to_end:
            self.context.report(BootstrapFailed(self.context.session_id, self.reason))
            self.context.lost(self.reason)
