"""What a call of a function has read besides its arguments."""

from msgspec import Struct

from cluster_reconciler.messages.verdicts import Part


class Reads(Struct, frozen=True, gc=False):
    """Fingerprints of the files, environment variables and libraries that a Python function call
    has read.  They can only be compared for equality.
    """

    files: dict[str, str] = {}
    """The files, by their paths.  Those in the project's folder are relative to it."""
    listings: dict[str, str] = {}
    """The names in folders, by patterns such as `data/*.csv`."""
    variables: dict[str, str] = {}
    libraries: dict[str, str] = {}
    """The versions of distributions, each by its name at the end of its folder's path."""
    unchecked: tuple[Part, ...] = ()
    """The parts that the caller cannot compare."""
    lacking_files: tuple[str, ...] = ()
    """The relative paths that the call may have wanted, and that its folder did not have."""
    lacking_variables: tuple[str, ...] = ()
    """The variables that the call has asked for, without getting the script's value."""
    made: tuple[str, ...] = ()
    """The paths that the call has created."""
    names: dict[str, tuple[str, ...]] = {}
    """The names in the listed folders that the call also adds to, with its own."""
    copied: tuple[str, ...] = ()
    """The keys of `files` and `listings` that lie in `copy`.  The call read the node's copies of
    them, which may differ from the originals, so they are compared only after an edit of `copy`.
    """
    empty_searches: tuple[str, ...] = ()
    """The relative globs and listings that found nothing on a rented machine."""
    inherited: str = ""
    """One hash of the inherited variables except secrets, if the call has passed them all on."""
    copy: str | None = None
    """The folder `copy` that the call had, "" for none, or None if that is not known."""


UNSEEN = Reads(unchecked=("files", "env", "libraries"))
"""What is known of a call that has left no notes."""
