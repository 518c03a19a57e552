"""Wraps a plug-in provider, to give it its name from the shape file and to mask its secret settings
in errors.
"""

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import TypeVar, cast

from msgspec.structs import replace

from cluster_reconciler.executors.capabilities import PROTOCOLS, Capabilities
from cluster_reconciler.executors.foreign_code import where_raised
from cluster_reconciler.executors.machines import (
    Avoids,
    HasAccountKeys,
    Machine,
    Machines,
    OfferGone,
    Prepaid,
    Resumes,
    SearchesSparingly,
    Sells,
    Stops,
    Throttled,
    traits_of,
)
from cluster_reconciler.executors.provider import (
    HasBootOptions,
    ListedLease,
    MachineOff,
    Provider,
    ProviderError,
)
from cluster_reconciler.executors.redaction.secret_references import mask
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import DestroyHandle, LeaseCreated, LeaseFacts, LogicalNodeSpec

T = TypeVar("T")

_WITHHELD = {
    "credit",
    "hosts",
    "kept_outputs",
    "live_settings",
    "outages",
    "rescues",
    "slots",
    "syncs",
    "turns",
}
"""The optional provider features, such as `credit`, that only built-in providers may offer.  A
plug-in might have an unrelated method of the same name, which must not be called.
"""
_PROTOCOLS = (
    Machines,
    Provider,
    HasBootOptions,
    *(protocol for name, protocol in PROTOCOLS.items() if name not in _WITHHELD),
)
_TEXTS = {Finding: ("text", "advice"), Machine: ("waiting", "cause")}
"""The text fields of a plug-in's answers in which secrets must be masked."""


class PlugInProxy:
    """Forwards calls to a plug-in provider, and redacts secrets from the errors that it raises.

    The proxy also translates between the plug-in's own name and the name that the user's
    configuration gives it.  An optional provider method exists on the proxy only if the plug-in
    implements it.
    """

    def __init__(self, inner: object, kind: str, secrets: Sequence[str]) -> None:
        self._secrets = secrets
        self._inner_kind = getattr(inner, "kind", kind)
        # Real attributes: from Python 3.12 on, `isinstance` with a protocol ignores `__getattr__`.
        self.traits, self.machine_prices = traits_of(inner), Capabilities.of(inner).prices
        self.machine_supply = Capabilities.of(inner).supply
        protocols: list[type] = [*_PROTOCOLS]
        if self.traits:  # An older plug-in may use these names for something else.
            protocols += [Avoids, HasAccountKeys, Prepaid, Resumes]
            if self.traits.sells:
                protocols += [Sells, SearchesSparingly]
            if self.traits.self_stop:
                protocols.append(Stops)
        for name in {name for protocol in protocols for name in vars(protocol)}:
            if not name.startswith("_") and hasattr(inner, name):
                value = getattr(inner, name)
                setattr(self, name, partial(self._call, value) if callable(value) else value)
        self.kind = kind

    def _call(self, method: Callable[..., object], *given: object) -> object:
        try:
            answer = method(
                *(_renamed(argument, self.kind, self._inner_kind) for argument in given)
            )
            if isinstance(answer, Generator):  # It raises only when it is read.
                answer = [*answer]
        except (Exception, SystemExit) as error:  # noqa: BLE001  # foreign code
            text = mask(str(error), self._secrets)
            if isinstance(error, ProviderError):
                kinds = OfferGone, Throttled, MachineOff, ProviderError
                error_type = next(kind for kind in kinds if isinstance(error, kind))
                details = error.error
                raise error_type(
                    text,
                    details.disposition,
                    details.retry_after,
                    needs_user=details.needs_user,
                    is_away=details.is_away,
                ) from None
            # Messages name the type, whose constructor may need other arguments.
            raise type(type(error).__name__, (Exception,), {})(text + where_raised(error)) from None
        if self._secrets and isinstance(answer, list | tuple):
            answer = [*map(self._masked, answer)]
        return _renamed(answer, self._inner_kind, self.kind)

    def _masked(self, value: object) -> object:
        if not isinstance(value, Finding | Machine):
            return value
        names = _TEXTS[Machine if isinstance(value, Machine) else Finding]
        texts = {name: mask(str(getattr(value, name) or ""), self._secrets) for name in names}
        return replace(value, **texts)


def proxy_of(inner: T, kind: str, secrets: Sequence[str]) -> T:
    """Wrap a plug-in in a `PlugInProxy` that keeps its class name for error messages."""
    if isinstance(inner, PlugInProxy):
        return inner
    return cast("T", type(type(inner).__name__, (PlugInProxy,), {})(inner, kind, secrets))


def _renamed(value: object, old: str, new: str) -> object:
    """Return an argument or result of a provider call with its `provider` fields changed from `old`
    to `new`.

    Lists and nested records are handled too.  A value of any other type is returned as it is.
    """
    if old == new:
        return value
    if isinstance(value, list | tuple):
        return [_renamed(item, old, new) for item in value]
    if isinstance(value, LeaseCreated | ListedLease):
        return replace(value, lease=_renamed(value.lease, old, new))
    if isinstance(value, LeaseFacts):
        value = replace(value, destroy_handle=_renamed(value.destroy_handle, old, new))
    if isinstance(value, LeaseFacts | DestroyHandle | LogicalNodeSpec) and value.provider == old:
        return replace(value, provider=new)
    return value
