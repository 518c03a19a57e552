"""Makes a method of a provider raise for a while, and checks the warning about that."""

from contextlib import contextmanager
from inspect import iscoroutinefunction
from unittest.mock import AsyncMock, Mock, patch

from tests.kits.waiting import until


def shown(told, words):
    """Return the provider's current warnings that contain these words."""
    return [text for text in told.warnings.copy().values() if text and words in text]


@contextmanager
def warning_while_broken(told, owner, method, work):
    """Make the method raise from the start of the block until `work` is reported as failed.  Then
    repair the method, and wait for the end of the warning.
    """
    mock = AsyncMock if iscoroutinefunction(getattr(owner, method)) else Mock
    with patch.object(owner, method, mock(side_effect=KeyError("bug"))):
        yield
        (text,) = until(lambda: shown(told, f"{work} failed"), "a warning names the work")
        assert text.startswith("provider ") and "KeyError: 'bug'" in text
    until(lambda: not shown(told, work), "the warning ends")
