"""Gives a plug-in the name of its table, and keeps the secrets of that table out of its errors."""

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import TypeVar, cast

from msgspec.structs import replace

from cluster_reconciler.executors import provider
from cluster_reconciler.executors.foreign_code import where_raised
from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.provider import ListedLease, ProviderError
from cluster_reconciler.executors.redaction.secret_references import mask
from cluster_reconciler.messages import DestroyHandle, LeaseCreated, LeaseFacts, LogicalNodeSpec

T = TypeVar("T")

_PROTOCOLS = (
    Machines, provider.Provider, provider.LocksRuns, provider.ListsRuns,
    provider.DescribesNodes, provider.LimitsStopTime, provider.GivesNotices, provider.KeepsNodes,
    provider.KnowsExitCodes, provider.RunsLives, provider.FetchesOutputs,
)  # fmt: skip


class PlugInProxy:
    """Has exactly those methods of a `Provider` or of `Machines` that the plug-in has."""

    def __init__(self, inner: object, kind: str, secrets: Sequence[str]) -> None:
        self._secrets = secrets
        self._inner_kind = getattr(inner, "kind", kind)
        # Real attributes: from Python 3.12 on, `isinstance` with a protocol ignores `__getattr__`.
        for name in {name for protocol in _PROTOCOLS for name in vars(protocol)}:
            if not name.startswith("_") and hasattr(inner, name):
                value = getattr(inner, name)
                setattr(self, name, partial(self._call, value) if callable(value) else value)
        self.kind = kind

    def _call(self, method: Callable[..., object], *given: object) -> object:
        try:
            answer = method(*(_renamed(each, self.kind, self._inner_kind) for each in given))
            if isinstance(answer, Generator):  # It raises only when it is read.
                answer = [*answer]
        except (Exception, SystemExit) as error:  # noqa: BLE001  # foreign code
            text = mask(str(error), self._secrets)
            if isinstance(error, ProviderError):
                raise ProviderError(
                    text, error.error.disposition, error.error.retry_after
                ) from None
            # Messages name the type, whose constructor may need other arguments.
            raise type(type(error).__name__, (Exception,), {})(text + where_raised(error)) from None
        return _renamed(answer, self._inner_kind, self.kind)


def proxy_of(inner: T, kind: str, secrets: Sequence[str]) -> T:
    """A proxy whose class has the name of the inner one, which messages about wrong answers use."""
    if isinstance(inner, PlugInProxy):
        return inner
    return cast("T", type(type(inner).__name__, (PlugInProxy,), {})(inner, kind, secrets))


def _renamed(value: object, old: str, new: str) -> object:
    """The value with another name of its provider.  Wrong values stay, for later checks."""
    if old == new:
        return value
    if isinstance(value, list | tuple):
        return [_renamed(each, old, new) for each in value]
    if isinstance(value, LeaseCreated | ListedLease):
        return replace(value, lease=_renamed(value.lease, old, new))
    if isinstance(value, LeaseFacts):
        value = replace(value, destroy_handle=_renamed(value.destroy_handle, old, new))
    if isinstance(value, LeaseFacts | DestroyHandle | LogicalNodeSpec) and value.provider == old:
        return replace(value, provider=new)
    return value
