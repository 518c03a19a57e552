"""Gives the state file's format version to clients that need not import its reader."""

VERSION = 7
"""The newest format version of the state file that this release can read.  Each file is written
with the lowest version that can express its content.
"""


def too_new(file: object, found: int, known: int) -> str:
    """Return the error message for a file whose format is newer than this release can read."""
    return (
        f"{file} was written by a newer release (format {found}; this one reads format {known}), "
        "so the run is left as it is; upgrade cluster-reconciler"
    )
