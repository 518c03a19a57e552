"""The errors raised by operations on a running cluster."""

from cluster_reconciler.executors.picklable import PicklableError
lazy from cluster_reconciler.actors.runs.control.api.reports import ExecResult, RunStatus


class ControlError(PicklableError):
    """The base class of all errors from operations on a run."""


class RequestRefused(ControlError):
    """There is no such run, node or group, or the request is not possible now.  Nothing changed."""


class NotUp(RequestRefused):
    """Raised when the current project has no active run, or when there is no run at all."""


class NoAnswer(ControlError):
    """No reconciler runs, or it does not answer."""


class NotReady(ControlError):
    """A wait has timed out, or nodes keep failing.  The reconciler keeps running."""

    def __init__(self, text: str, status: RunStatus) -> None:
        super().__init__(text)
        self.status = status


class RunFailed(NotReady):
    """Raised when a job has failed, or the run has ended before all its jobs succeeded."""


class OutOfBudget(RunFailed):
    """The budget has stopped the run."""


class BudgetUsedUp(RequestRefused):
    """Raised when a start is refused because the previous run used up its spending limit,
    `budget.total`, and the limit has not been raised.
    """


class NodeError(ControlError):
    """A node cannot be reached, the connection to it has broken, or a copy has failed."""


class NodeConnectionLost(NodeError):
    """The connection to the node broke during a command or copy."""


class CommandFailed(ControlError):
    """Raised when a command that `Run.exec` ran on a node fails or times out."""

    def __init__(self, text: str, result: ExecResult) -> None:
        super().__init__(text)
        self.result = result


class RunKept(RequestRefused):
    """Raised when a run cannot be locked because another reconciler is managing it."""
