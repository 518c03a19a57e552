"""Says where a user's code has raised an exception."""

from traceback import walk_tb

_NOT_THEIRS = frozenset(
    {"cluster_reconciler", "importlib", "_frozen_importlib", "_frozen_importlib_external"}
)


def where_raised(error: BaseException) -> str:
    """The first foreign file and its last line, in brackets behind a blank; or nothing."""
    theirs = [
        (frame.f_code.co_filename, line)
        for frame, line in walk_tb(error.__traceback__)
        if frame.f_globals.get("__name__", "").partition(".")[0] not in _NOT_THEIRS
    ]
    lines = [line for file, line in theirs if file == theirs[0][0]]
    return f" ({theirs[0][0]}, line {lines[-1]})" if lines else ""
