"""Says where the live files are: the copies of the `summary` files of running jobs.

    OUTPUTS_TO/.live/NODE.TAG/       the files, under the paths that they have on the node
    OUTPUTS_TO/.live/NODE.TAG.json   the `LiveCopyLabel` of that folder

Each attempt has its own random tag, because runs may share `outputs_to`, and because TensorBoard
would join the curves of two jobs that used the same path.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster_reconciler.actors.results.records.homes import record_folder_in_state_dir
from cluster_reconciler.executors.origins import LIVE, Listing, names_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.lifecycle import output_folder_name

LABEL = ".json"
"""The suffix of a folder's label."""
PART = ".part"
"""The suffix of the file that is on its way into the folder."""
_Time = Annotated[datetime, Meta(tz=True)]


class LiveCopyLabel(Struct, frozen=True):
    """Metadata for the local copy of a running job's summary files: its attempt and its age."""

    run_id: int
    attempt: int
    made_at: _Time
    """When the folder was made.  Successive runs of a shape file differ only in this."""
    life: int = 0
    """Counts the starts of the command on this machine."""
    written_at: _Time | None = None
    """When the job wrote the newest data, or None if the copy is unfinished or obsolete."""
    fault: str = ""
    controller: str = ""
    """The id of the controller from which this folder was copied, if any."""

    def matches_attempt(self, attempt: int | None, started_at: datetime | None) -> bool:
        """Return whether the copied files come from this `attempt`, which began at `started_at`."""
        if self.attempt != attempt or started_at is None:
            return False
        # Also reject a `made_at` in the future, which can come from another computer's clock.
        return started_at <= self.made_at <= datetime.now(UTC)


class LiveFiles(Struct, frozen=True):
    """The copy of a running job's summary files."""

    folder: str
    """The folder to read like `outputs/NODE`.  It may vanish at any time."""
    at: datetime | None
    """When the job wrote the newest data, by this machine's clock.  If None, read no file."""
    fault: str = ""
    """Why the copy is not up to date, as a note for the user."""


def find_live_summary_files(
    outputs_to: str,
    run_id: int | None,
    node: str,
    attempt: int | None,
    started_at: datetime | None,
    listed: Listing = names_in,
) -> LiveFiles | None:
    """Find the local copy of the summary files of the attempt that began at `started_at`.

    This needs no reconciler.
    """
    for folder, label in live_summary_copies(outputs_to, run_id, node, listed):
        if label.matches_attempt(attempt, started_at):
            return LiveFiles(folder, label.written_at, label.fault)
    return None


def live_summary_copies(
    outputs_to: str, run_id: int | None, node: str, listed: Listing = names_in
) -> Iterator[tuple[str, LiveCopyLabel]]:
    """Yield (folder, metadata) for each local copy of a running job's summary files.

    The folders of earlier runs of the same shape file are included.
    """
    own = output_folder_name(node)
    for root in live_summary_roots(outputs_to):
        for name in listed(root):
            if name.endswith(LABEL) and name.rsplit(".", 2)[0] == own:
                folder = f"{root}/{name.removesuffix(LABEL)}"
                label = read_live_copy_label(folder)
                if label and label.run_id == run_id:
                    yield folder, label


def live_summary_roots(outputs_to: str) -> Iterator[str]:
    """Yield the two folders that may hold copies of running jobs' summary files.

    The first is in `outputs_to`.  The second, in the state directory, is used if `outputs_to` lies
    inside a `workdir`, where new files may disturb a job.
    """
    yield f"{outputs_to}/{LIVE}"
    with suppress(ProviderError):
        yield f"{record_folder_in_state_dir(outputs_to)}/{LIVE}"


def read_live_copy_label(folder: str) -> LiveCopyLabel | None:
    """Read the metadata of a running job's copied summary files, from the file beside `folder`.

    It says which run and attempt they come from.  Return None if it is unreadable or unsafe.
    """
    # Refuse symbolic links and names such as "..".  Callers delete files in the folder, so a link
    # planted by another user could make them delete files elsewhere.
    if os.path.islink(folder) or not os.path.basename(folder).strip("."):
        return None
    with suppress(OSError, ValueError):
        return msgspec.json.decode(Path(folder + LABEL).read_bytes(), type=LiveCopyLabel)
    return None


def write_live_copy_label(folder: str, label: LiveCopyLabel) -> None:
    """Save beside `folder` which run and attempt its copied summary files come from.

    The write is atomic.  Raises OSError.
    """
    os.makedirs(os.path.dirname(folder), exist_ok=True)
    Path(f"{folder}{LABEL}.new").write_bytes(msgspec.json.encode(label))
    os.replace(f"{folder}{LABEL}.new", folder + LABEL)


def remove_live_summary_copy(folder: str) -> None:
    """Delete the local copy of a running job's summary files, and its metadata file.

    The parent folder is deleted too if that leaves it empty.
    """
    for suffix in LABEL, f"{LABEL}.new", PART:
        with suppress(OSError):
            os.unlink(folder + suffix)
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError):
        os.rmdir(os.path.dirname(folder))
