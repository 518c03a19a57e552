"""Reads what a container has recorded of its latest life."""

from datetime import timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.node import reasons
from cluster_reconciler.executors.node.machine import describe_exit_code
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk
from cluster_reconciler.messages import EndCause, LifeEnd
from cluster_reconciler.messages.lives import Software

CAUSES = {
    "stopped": "its container was stopped from outside",
    "alone": "its container did not hear the reconciler and stopped; to allow longer breaks, "
    "raise lost_after",
    "no-sleep": "the image has no `sleep`; use one that has it",
}
"""The user-facing message for each reason for which a container's entrypoint script stops the
container.
"""

_ENDS = {
    "": (EndCause.LOST, "its container was killed, or its engine has restarted"),
    "stopped": (EndCause.LOST, CAUSES["stopped"]),
    "alone": (EndCause.ORPHANED, CAUSES["alone"]),
    "cancelled": (EndCause.STOPPED, reasons.STOPPED),
    "time-limit": (EndCause.TIME_LIMIT, reasons.TIME_LIMIT),
    "check": (EndCause.CHECK, "its check failed"),
}
_EXITS = {
    "shell": (EndCause.START, "the image lacks the group's shell"),
    "port": (EndCause.CHECK, "the node's port is taken"),
    "verify": (EndCause.CHECK, "`verify` failed"),
}


class ContainerLife(Struct, frozen=True):
    """Describes the most recent command in a container, and how it ended.  The container's
    entrypoint script writes this record.
    """

    number: int
    digest: str
    stop_time: float
    end: str
    """A word that says how the command ended, or "" if no end is recorded.

    A stopped command has the reason, such as "time-limit".  A command that exited by itself has the
    stage that it had reached, such as "running".
    """
    code: int
    ran: float | None
    reason: str
    """The explanation that the provider gave when it stopped the command, or "" if it gave none."""
    age: float = 0.0
    """The seconds since the container last saved its command's state.  For a finished command, this
    tells how long ago it ended.
    """
    software: Software | None = None

    @property
    def has_ended_by_itself(self) -> bool:
        """Return whether the container's command exited or failed to start, as opposed to being
        stopped.
        """
        return self.end not in _ENDS

    def to_life_end(self, late: float = 0.0) -> LifeEnd:
        """Convert this record to a `LifeEnd`, which says how and how long ago the command ended.
        `late` is the number of seconds since the record was read from the container.

        The command must be over: either `self.end` is set, or all of its processes are gone.
        """
        code = None
        if self.end == "running":
            cause = EndCause.EXIT
            reason = describe_exit_code(self.code)
            code = self.code
        elif self.has_ended_by_itself:
            other = EndCause.START, "its command cannot be started"
            cause, reason = _EXITS.get(self.end.partition("-")[0], other)
        else:
            cause, reason = _ENDS[self.end]
        ran = None if self.ran is None else timedelta(seconds=self.ran)
        ago = timedelta(seconds=self.age + late if self.end else 0)
        return LifeEnd(
            self.number, cause, self.reason or reason, code, ran, ago, software=self.software
        )


def parse_command_record(line: str, age: float = 0.0) -> ContainerLife | None:
    """Parse a container's one-line status file, which describes its latest command.  Return None if
    no command has started.

    `age` is the number of seconds since the file was written.
    """
    try:
        number, digest, grace, end, code, ran, *reason = line.strip().split(" ", 6)
        seconds = int(ran) / 100 if int(ran) >= 0 else None
        end = "" if end == "begun" else end
        return ContainerLife(
            int(number), digest, int(grace) / 100, end, int(code), seconds, "".join(reason), age
        )
    except ValueError:
        return None


def read_command_record(disk: ContainerDisk) -> ContainerLife | None:
    """Read the record of the latest command in the container, or return None if none has started.
    This also works on a stopped container.  Raises ProviderError.
    """
    if (note := disk.read_state_file("life")) is None:
        return None
    life = parse_command_record(note.data.partition(b"\n")[0].decode(errors="replace"), note.age)
    # Podman may omit the "sha256:" prefix.
    digits = disk.container["Image"].removeprefix("sha256:")
    return life and replace(life, software=Software(image_id=f"sha256:{digits}"))
