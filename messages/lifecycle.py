"""What a group says about the end of its command: whether it restarts, where, and what is saved.

A *life* is one numbered start of a command on a node's machine.  Only nodes with a `Lifecycle` have
lives.  Other nodes run one command on each machine.
"""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

SETUP_TIME = timedelta(hours=1)
"""The default time limit of `setup`."""
FETCH_TIMEOUT = timedelta(hours=1)
CHECKPOINT_EVERY = timedelta(minutes=10)
CHECKPOINTS = "checkpoints"
"""The folder of their copies in `outputs_to`.  That of a node ends with a number."""
GATHER_TIMEOUT = timedelta(minutes=15)
RETRIES = 3
FREE_TRIES = 100
"""So many lost machines of a node may use no try.  Its program may never load its checkpoints."""
ALL_MADE = ".cluster-reconciler-made*"
"""Among the paths of a fetch it stands for the other files that the command has made.  For a
provider that does not know it, it is a glob that matches nothing.  Followed by `/NAME`, it names an
input, which is none of those files."""
GANG_MAX = 2_000
"""Each member gets the addresses of all in one variable, and Linux limits that to 128 KiB."""

RestartPolicy = Literal["always", "on-failure", "never"]
RestartPlace = Literal["same-machine", "new-machine"]


class Lifecycle(Struct, frozen=True, gc=False, omit_defaults=True):
    """How a node's command ends and starts again.  In a shape, durations may also be seconds."""

    restart: RestartPolicy = "always"
    """With "on-failure" or "never" the node is a job: it is done when its command succeeds."""
    restart_on: RestartPlace = "same-machine"
    retries: int = RETRIES
    """How often an "on-failure" job is tried again."""
    setup: str = ""
    """A shell command line that must succeed once on each machine, before the command."""
    time_limit: timedelta | None = None
    """A command that runs for longer is stopped, and has failed."""
    together: bool = False
    """The group is a gang: its nodes start, fail and succeed as one."""
    outputs: tuple[str, ...] = ()
    """Files, folders and globs in the working folder.  They are fetched before the machine goes."""
    outputs_to: str = ""
    """An absolute path on the reconciler's machine.  Each node gets a subfolder with its name."""
    fetch_timeout: timedelta = FETCH_TIMEOUT
    """When a fetch makes no progress for so long, the machine is given up without its outputs."""
    setup_time: timedelta | None = None
    """The time limit of `setup`.  None: `SETUP_TIME`."""
    inputs: dict[str, str] = {}
    """For each name in the working folder, the absolute path of a file or folder on the
    reconciler's machine.  A machine gets them once, before `setup`, so a change needs a new one."""
    checkpoints: tuple[str, ...] = ()
    """Those of `outputs` that are also copied while the command runs."""
    checkpoint_every: timedelta | None = None
    """The age of the copied files at which newer ones are copied.  None: `CHECKPOINT_EVERY`."""
    summary: str = ""
    """The one of `outputs` that is a JSON file with the job's numbers."""
    reuse: bool = False
    """The tasks take turns on the machines of a pool.  See `pools.py`."""

    def __hash__(self) -> int:
        """It was released as hashable, which `inputs` is not."""
        return self.retries

    @property
    def time_to_set_up(self) -> timedelta:
        """`setup_time`, or its default."""
        return self.setup_time or SETUP_TIME

    @property
    def shares_checkpoints(self) -> bool:
        """Whether each start of the gang gets the checkpoints of all members.  On a machine that
        stays they would be mixed with newer files."""
        return self.together and bool(self.checkpoints) and self.restart_on == "new-machine"

    @property
    def resume_timeout(self) -> timedelta:
        """How long the start of a stopped machine is waited for.  Without outputs the wait is
        short, because there are none that the user could abandon to end it."""
        return self.fetch_timeout if self.outputs else min(self.fetch_timeout, timedelta(minutes=5))

    @property
    def is_job(self) -> bool:
        """Whether the command is meant to end."""
        return self.restart != "always"

    @property
    def tries(self) -> int:
        """After so many failures a job has failed."""
        return 1 if self.restart == "never" else self.retries + 1

    @property
    def names_results(self) -> bool:
        """Whether it says which files matter.  If not, any file of a job may be its result."""
        return bool(self.without_summary(self.outputs))

    def without_summary(self, missing: Iterable[str]) -> tuple[str, ...]:
        """The outputs that count as missing.  The table of results names a missing summary."""
        return tuple(path for path in missing if path != self.summary)

    def of_the_command(self) -> "Lifecycle":
        """Without the fields that matter only before or after it, and so restart nothing."""
        return replace(
            self,
            retries=RETRIES,
            outputs=(),
            outputs_to="",
            fetch_timeout=FETCH_TIMEOUT,
            setup_time=None,
            checkpoints=(),
            checkpoint_every=None,
            summary="",
        )


def folder_name(node: str) -> str:
    """The name of a node's folder in `outputs_to`.  A group's name may be any text."""
    return node.replace("%", "%25").replace("/", "%2F").replace("\0", "%00")


def why_no_output(path: str) -> str | None:
    """Why the text cannot name outputs, or None if it can."""
    if not path.strip() or "\0" in path:
        return "it is empty or has a NUL character"
    if path.startswith(("/", "~")) or ".." in path.split("/"):
        return "it leads out of the node's working folder"
    return None


def tidy_name(name: str) -> str:
    """One spelling for the name of an input: "data" for "./data/"."""
    parts = [part for part in name.split("/") if part not in {"", "."}]
    return "/" * name.startswith("/") + "/".join(parts)


def why_no_input(name: str, others: Iterable[str]) -> str | None:
    """Why the text cannot name an input beside these, or None if it can."""
    if not tidy_name(name):
        return "an input cannot be the working folder itself"
    if why := why_no_output(name):
        return why
    if name != tidy_name(name):
        return f"write it as {tidy_name(name)!r}"
    if any(len(part.encode(errors="replace")) > 255 for part in name.split("/")):
        return "it is longer than the name of a file can be"
    for other in others:
        if f"{name}/".startswith(f"{other}/") or other.startswith(f"{name}/"):
            return f"it overlaps with the input {other!r}"
    return None


def faults_of_lifecycle(lifecycle: Lifecycle) -> Iterator[str]:
    """Why a value whose fields have the right types cannot be used."""
    if lifecycle.retries < 0:
        yield f"retries must be at least 0, found {lifecycle.retries}"
    if "\0" in lifecycle.setup:
        yield "setup has a NUL character; remove it"
    for path in lifecycle.outputs:
        if why := why_no_output(path):
            yield f"outputs cannot have {path!r}: {why}; give a relative path such as 'model.pt'"
    if lifecycle.outputs and not lifecycle.outputs_to.startswith("/"):
        yield f"outputs need an absolute path in outputs_to, found {lifecycle.outputs_to!r}"
    for path in lifecycle.checkpoints:
        if path not in lifecycle.outputs:
            yield f"the checkpoint {path!r} is not in outputs; add it there too"
    if lifecycle.summary and lifecycle.summary not in lifecycle.outputs:
        yield f"the summary {lifecycle.summary!r} is not in outputs; add it there too"
    for name, source in lifecycle.inputs.items():
        if why := why_no_input(name, sorted(lifecycle.inputs.keys() - {name})):
            yield f"inputs cannot have the name {name!r}: {why}"
        if not source.startswith("/") or "\0" in source:
            yield f"the input {name!r} needs an absolute path, found {source!r}"
