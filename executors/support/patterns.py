"""Defers the compiling of regular expressions, which would slow down the start of every command."""

import re
from typing import AnyStr, cast


def lazy_pattern[AnyStr: (bytes, str)](pattern: AnyStr, flags: int = 0) -> re.Pattern[AnyStr]:
    """Return what `re.compile` would, but compile it only when it is first used.

    The result is a stand-in with the pattern's methods.  Functions such as `re.sub` do not accept
    it, and `match.re is pattern` is always false.
    """
    return cast("re.Pattern[AnyStr]", _LazyPattern(pattern, flags))


class _LazyPattern:
    """A regular expression that is compiled only when one of its methods is first used."""

    def __init__(self, pattern: str | bytes, flags: int) -> None:
        self.pattern = pattern
        self._flags = flags

    def __getattr__(self, name: str) -> object:
        value = getattr(re.compile(self.pattern, self._flags), name)
        # Cache the attribute, so that later calls are as fast as those of a compiled pattern.
        setattr(self, name, value)
        return value
