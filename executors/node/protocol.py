"""The messages that a keeper receives and sends.  Each is one line of JSON.

The `Spec` comes first, on standard input.  It has secrets, so it is never written to the disk.
After that, standard input and output are the first connection.  If the node may outlive it, others
can be made to the socket `sock` in the node's folder:

    to the keeper     a `Hello`; then {"t": "ping"}, or {"t": "orphan_after", "seconds": ...};
                      {"t": "beat", "seconds": ...}, which asks for an empty line so often;
                      {"t": "hold", "seconds": ...}, see `Spec.hold`;
                      {"t": "stop"}, which needs no hello
    from the keeper   the `State`, and again after each change; `Output`; a `Gap`;
                      {"t": "warning", "text": ...};
                      {"t": "backlog"}: a job has ended, and its end follows the rest of its output;
                      or {"t": "refused", "reason": ...}, and the connection ends;
                      or {"t": "ended", "end": ...}, the `End` of a life that it must not begin;
                      {"t": "spare"}, last of all; see `Spec.may_stay`

On another machine the agent stands between the reconciler and all keepers:

    to the agent      {"t": X, "id": ..., ...}: see `Agent.on_X`
    from the agent    {"id": ..., ...}, the answer, which has "error" if the request has failed;
                      a keeper's report with "node": NAME; {"t": "closed", "node": NAME}

Login scripts may print before the keeper does: ignore lines that are no JSON.  Times are seconds.
"""

from __future__ import annotations

from typing import Any, Literal, TypedDict

VERSION = 1
"""The version of the keeper protocol, with which later releases attach to this release's keepers.

Both sides ignore unknown keys and, after the hello, unknown messages.  Any other change needs a new
version, and the hello and stop messages must never change.
"""

Stage = Literal["verifying", "running", "ready", "stopping", "ended"]
Cause = Literal["exit", "check", "time_limit", "start", "lost", "stopped", "orphaned", "outdated"]
"""The reasons for which a life can end.  `messages.EndCause` explains each."""


class _ReadyOptions(TypedDict, total=False):
    http: str
    """The URL of an HTTP check.  The check's `port` is then the port of this URL."""


class Ready(_ReadyOptions):
    """The settings of a node's readiness check.  See `messages.ReadyCheck`."""

    port: int | None
    command: str
    output: str
    timeout: float
    every: float | None
    failures: int
    check_time: float


class BeforeStop(TypedDict):
    """The command that runs before a node gets its stop signal.  See `messages.BootSpec`."""

    command: str
    seconds: float
    """The time limit of the `before_stop` command, which counts towards the stop time."""


class Setup(TypedDict):
    """A group's `setup` command, run at the start of a life unless it has already succeeded."""

    command: str
    digest: str
    seconds: float


class GiveBack(TypedDict):
    """The conditions under which a scheduler's machine exits by itself after its command has ended.

    They apply if its folder is on a shared disk.  See `keeper/presence.py`.
    """

    seconds: float
    """How long the machine waits for a reconciler after its command has ended."""
    gang: list[str]
    """The names of the node directories of all gang members, which are siblings of this node's."""


class InPlace(TypedDict):
    """The settings for running a node in a `workdir` on a remote machine.  See `workdirs.py`."""

    inodes: dict[str, int]
    """The expected inode numbers of folders, by their path in the `workdir`.

    They prove that a folder, if it exists, is the one that the reconciler sees, because a network
    file system shows the same numbers on all hosts.
    """
    outputs: list[str]
    own: str
    """The concatenated path hashes (`workdirs.mark_of`) of the files that the job wrote on earlier
    machines.
    """
    fetched: str
    """A regular expression for the paths that hold fetched outputs.  See `outputs.fetched_in`."""


class Life(TypedDict):
    """One numbered start of a command on its machine; see `keeper/life.py`."""

    number: int
    digest: str
    may_end: bool
    """Whether the command is a job or a setup, and so is expected to exit."""
    results: list[str]
    """The command's `outputs`, without its summary file."""
    in_gang: bool


class _EndOptions(TypedDict, total=False):
    is_last: bool
    """Whether this was the machine's last life, because its cloud has announced an interruption."""


class End(_EndOptions):
    """How a life has ended; see `messages.LifeEnd`."""

    life: int
    cause: Cause
    reason: str
    code: int | None
    """The exit code if the cause is "exit", and otherwise None.  A negative code is a signal."""
    ran: float | None
    at: float
    """The time at which the life ended, by the machine's wall clock."""
    ago: float
    """The seconds between the end of the life and this report."""


class LifeRecord(TypedDict):
    """The record of a machine's latest life, as stored in `life.json`."""

    number: int
    digest: str
    begun: float
    boot: str
    """The id of the machine's boot."""
    end: End | None
    may_end: bool
    results: list[str]
    """As many of `Life.results` as fit.  Older keepers wrote neither this field nor `may_end`."""


class _SpecOptions(TypedDict, total=False):
    life: Life
    time_limit: float
    """The seconds for which the command may run, counted from its start."""
    hold: float
    """How many seconds ahead the keeper keeps the machine's self-destruct timer while the life
    runs.

    A positive value lets the life run without a reconciler, and `loop.FOREVER` does so on a machine
    without a timer.  See `keeper/timer.py`.
    """
    shell: list[str]
    """The shell that runs command lines, with the arguments that come before `-c`."""
    stop_signal: str
    """The signal that stops the command's main process, such as "QUIT"."""
    before_stop: BeforeStop
    workdir: str
    """The folder in which commands start, instead of `work`.  It may begin with `~`."""
    in_place: InPlace
    may_expire: bool
    """Whether the machine may have a wall time.  See `keeper/wall_time.py`."""
    is_setup: bool
    setup: Setup
    fetch_timeout: float
    """How long the machine waits for its outputs to be fetched.  It is set only if there are
    outputs.
    """
    give_back: GiveBack
    gang: list[str]
    """The node directories of the gang members that share this node's Slurm job."""
    may_stay: bool
    """Whether the keeper may offer itself for another task after a short life."""


class Spec(_SpecOptions):
    """Everything that a keeper needs to run one node."""

    folder: str
    """The absolute path of the node's folder.  Commands start in its subfolder `work`."""
    verify: list[str]
    verify_time: float
    command: str
    env: dict[str, str]
    secrets: list[str]
    """Texts that are masked in all output."""
    sources: dict[str, list[str]]
    """The log files whose lines are added to the node's output, by stream (`stdout` or `stderr`).
    """
    ready: Ready | None
    ready_after: float
    """The seconds for which the command must run to count as ready, if it has no `ready` check."""
    stop_time: float
    orphan_after: float
    """The seconds without an attached reconciler after which the node is stopped.  With 0 it is
    killed at once.
    """
    open_files: int | None
    """The commands' soft limit on open files, or None to inherit the keeper's limit."""
    owner_pidfd: int | None
    """An inherited pidfd.  When that process ends, the first connection counts as closed."""
    swarm: dict[str, Any] | None
    """A swarm to join when the node is ready."""


class Hello(TypedDict):
    """The message with which a reconciler attaches to a keeper.  Only one can be attached at a
    time.
    """

    t: Literal["hello"]
    owner: str
    """The identity of the reconciler.  While it is attached, other owners are refused."""
    epoch: int
    """A counter of the owner's starts.  A higher epoch takes the node over, and a lower one is
    refused.
    """
    position: int
    """The number of output lines that the reconciler has already read."""
    silence: float | None
    """The seconds without a message after which the keeper closes the connection, or None for no
    limit.
    """


class _StateOptions(TypedDict, total=False):
    end: End
    """How the life ended.  It is present from the stage "stopping" on, which is skipped if there is
    nothing left to stop or send.
    """
    sets_up: bool
    """Whether the `setup` command is running."""
    awaits_gang: bool
    """Whether this gang member is still waiting for the others.  It is present once its setup is
    done.
    """


class State(_StateOptions):
    """The keeper's report of a node's state.  It is also saved in `state.json`, which outlasts the
    keeper.
    """

    t: Literal["state"]
    stage: Stage
    pids: dict[str, int]
    """The pids of the `keeper` and the `command`, inside the node's pid namespace if it has one."""
    lines: dict[str, int]
    """How many lines each stream has had."""
    code: int | None
    """The command's exit code, once it has exited.  A negative code is the signal that killed it.
    """
    reason: str | None
    """Why the node is stopping, or None if it is running or was asked to stop."""
    clean: bool
    """Whether all processes of the node have exited."""


class Output(TypedDict):
    """A message with consecutive lines of one output stream."""

    t: Literal["output"]
    position: int
    """The number of lines, of both streams together, that came before this message."""
    stream: str
    number: int
    """The line number of the first line within its own stream, starting at 1."""
    text: str


class Gap(TypedDict):
    """A message that says how many lines were dropped before this connection could read them."""

    t: Literal["gap"]
    lines: int


class NodeDirectoryInfo(TypedDict):
    """The tags, slot and status of one node directory on a machine.  See `directories.py`."""

    tags: dict[str, str]
    slot: int
    counts: bool
    """Whether the directory counts against its host's `slots` limit."""
    alive: bool
    taken: bool
    """Whether the directory is alive, or reserved for a reconciler that may take over its run."""
