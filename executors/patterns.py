"""Regular expressions that are compiled at their first use.

Compiling a long expression takes as long as importing a module, and most commands use few of them.
"""

import re
from typing import cast


class _Deferred:
    def __init__(self, text: str, flags: int) -> None:
        self._source = text, flags

    def __getattr__(self, name: str) -> object:
        value = getattr(re.compile(*self._source), name)
        setattr(self, name, value)
        return value


def deferred(text: str, flags: int = 0) -> re.Pattern[str]:
    """Return a stand-in for `re.compile(text, flags)`.

    Call its methods: the functions of `re` do not take it.
    """
    return cast("re.Pattern[str]", _Deferred(text, flags))
