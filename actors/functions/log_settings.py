"""Reads the script's settings of `logging`, so that a call logs what it would log in the script.

These settings change no value, so they are in no key.
"""

import logging


def log_levels() -> dict[str, int]:
    """Return the level of each logger whose lines the script shows.  The root's name is ""."""
    named = logging.root.manager.loggerDict.copy()
    # Skip loggers of a library's own subclass.  Setting the level on the node would create a plain
    # `Logger` of that name before the library could create its own.
    loggers = {name: logger for name, logger in named.items() if type(logger) is logging.Logger}
    loggers[""] = logging.root
    return {
        # Convert to plain types, because the name or the level may be a member of an enum.
        str.__str__(name): int(logger.level)
        for name, logger in loggers.items()
        if logger.level != logging.NOTSET and logger.hasHandlers()
    }
