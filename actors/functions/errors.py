"""Defines the exceptions that a `ClusterExecutor` call can raise, besides the function's own."""

import pickle
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from typing import Any

lazy import cloudpickle  # type: ignore[import-untyped]

from cluster_reconciler.executors.picklable import PicklableError


class CallError(PicklableError):
    """A call has failed without delivering the function's value or its original exception."""


class CallLost(CallError):
    """The call has ended without a value or an exception, as when every try was killed."""


class RunEnded(CallError, BrokenExecutor):
    """A call has no result, because its run ended first or cannot be reached.

    The executor accepts no more calls.
    """


class CallExited(CallError):
    """The function has called `sys.exit` with `code`."""

    def __init__(self, code: object) -> None:
        super().__init__(f"the function called sys.exit({code!r}); let it return or raise instead")
        self.code = code


class NotPicklable(CallError, pickle.PicklingError):
    """The function, an argument or the returned value cannot be pickled or unpickled."""


class MissingModule(CallError, ModuleNotFoundError):
    """The call needs a module that its node does not have."""


class PythonMismatch(CallError):
    """The node has another version of Python, which cannot run the caller's bytecode."""


class RemoteError(CallError):
    """Replaces an exception that the function raised on its node and that cannot be raised here.

    Either the original cannot be rebuilt, or it would have to be unpickled from an untrusted
    source, such as a rented machine.
    """


class UntrustedValue(CallError):
    """A call's value was not unpickled, because it comes from a rented machine or another user.

    Only plain data is loaded from such sources.  The value is kept in the file `path`.
    """

    def __init__(self, message: str, path: str, load: Callable[[], Any]) -> None:
        super().__init__(message)
        self.path, self._load = path, load

    def load(self) -> Any:  # noqa: ANN401
        """Unpickle and return the value.  This lets whoever has made it run code here."""
        return self._load()

    def __reduce__(self) -> tuple[object, ...]:
        # Use cloudpickle for `_load`: it holds the call's classes, and plain pickle refuses classes
        # that are defined in a function.
        return *super().__reduce__()[:2], {**vars(self), "_load": _Cloudpickled(self._load)}


class _Cloudpickled:
    """Makes any pickler use cloudpickle for `value`.  Unpickling gives the value itself."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __reduce__(self) -> tuple[object, ...]:
        return pickle.loads, (cloudpickle.dumps(self._value),)


class RemoteTraceback(Exception):
    """The text of a traceback on a node.  It is the `__cause__` of the exception that arrives."""
