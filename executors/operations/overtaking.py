"""Lets the code inside a provider call find out that a destroy has overtaken the call.

Python cannot end the thread of a hung call.  If that thread wakes up, it must not connect to the
machine, start a download or repeat the destroy, so the code that does those things checks here.
"""

import threading
from collections.abc import Callable

from cluster_reconciler.executors.provider import ProviderError


class _CurrentCall(threading.local):
    """The state of this thread's call.  A `ContextVar` would also reach the asyncio tasks that the
    call starts, which serve later calls too.
    """

    is_overtaken: Callable[[], bool] = bool


_current = _CurrentCall()


def run_overtakable[T](call: Callable[[], T], is_overtaken: Callable[[], bool]) -> T:
    """Run `call`, in which `raise_if_overtaken` raises once `is_overtaken()` is true."""
    before, _current.is_overtaken = _current.is_overtaken, is_overtaken
    try:
        return call()
    finally:
        _current.is_overtaken = before


def raise_if_overtaken() -> None:
    """Raise ProviderError if a destroy has overtaken the call that this thread is making."""
    if _current.is_overtaken():
        raise ProviderError("the call was abandoned, because it hung before a destroy")
