"""Starts or attaches to one run of a container's command (a life), and reports its recorded end."""

from contextlib import suppress
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.executors.node import reasons
from cluster_reconciler.executors.node.keeper.readiness import pause_after
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.containers import runs
from cluster_reconciler.executors.providers.docker.engine.api import Json
from cluster_reconciler.executors.providers.docker.scripts import lives
from cluster_reconciler.executors.providers.docker.supervisor import record
from cluster_reconciler.executors.providers.docker.supervisor.record import CAUSES, ContainerLife
from cluster_reconciler.executors.providers.docker.supervisor.session import Session
from cluster_reconciler.executors.providers.docker.supervisor.shell import ContainerShell
from cluster_reconciler.messages import EndCause, LifeEnd
from cluster_reconciler.messages.lives import ANY_LIFE

LOG_S = 0.5
"""The seconds to wait for an ended command's last lines to appear in the container's log."""

_NOT_BEGUN = {
    lives.NO_SLEEP: CAUSES["no-sleep"],
    lives.NO_RECORD: "its start cannot be recorded; make room on the engine's disk",
}


class LifeSession:
    """Manages one execution of a command in a container that is reused for several.  It starts the
    command if necessary, monitors it, and reports how it ended.

    Use it only from the container's monitoring thread.  The exceptions are `let_go`, `finish` and
    `end_in`, which a thread that stops the node may call.
    """

    def __init__(self, session: Session) -> None:
        self.session, self._disk, self._output = session, session.disk, session.output
        life = session.spec["life"]
        self._number, self.digest = life["number"], life["digest"]
        self._has_output = False

    @property
    def is_over(self) -> bool:
        """Return whether the command has ended or has been asked to stop."""
        return self.session.end is not None or self.session.asked_to_end

    def let_go(self) -> None:
        """Cancel any upload, and prevent the command from starting.  Any thread may call this."""
        self.session.asked_to_end = self.session.uploader.is_cancelled = True

    def live(self, shell: ContainerShell) -> None:
        """Start the container's command unless it is already running, and monitor it through
        `shell`.

        When the command ends, the shell exits with it, so callers should expect an OSError at that
        point.
        """
        if not self._begin(shell):
            return
        self._find_output()
        shell.ask(lives.end("check", self.session.supervise(shell)))
        while not self.is_over:
            shell.wait(1)

    def _begin(self, shell: ContainerShell) -> bool:
        """Start the command unless it has already been started, and return whether it is running
        now.
        """
        since, is_given = monotonic(), False
        while not self.is_over:
            stage, fence, line = (shell.ask(lives.STATE) + " ").split(" ", 2)
            latest = record.parse(line)
            if self._is_answered_by(latest):
                if latest and latest.digest == self.digest and not latest.end and stage != "idle":
                    return True
                container = self._disk.engine.inspect(self._disk.container["Id"])
                self.conclude(container, is_idle=stage == "idle")
            elif stage != "idle":
                shell.ask(lives.end_earlier(self._number))
            elif int(fence) >= self._number:
                self.session.end_life(
                    LifeEnd(int(fence), EndCause.STOPPED, reasons.STOPPED_BEFORE_START)
                )
            elif fault := self.session.uploader.bring(shell, self.session.copying):
                self.session.end_life(LifeEnd(self._number, EndCause.START, fault))
            elif is_given:
                fault = "its container has not taken the command; raise memory, or shorten env"
                self.session.end_life(LifeEnd(self._number, EndCause.START, fault))
            else:
                shell.ask(self.session.script)
                since, is_given = monotonic(), True
            shell.wait(pause_after(monotonic() - since))
        return False

    def _is_answered_by(self, latest: ContainerLife | None) -> bool:
        return self._number <= (latest.number if latest else ANY_LIFE)

    def _find_output(self) -> None:
        """Make the log reader skip the lines that the container printed before the current command
        started.
        """
        if not self._has_output and (began := self._disk.note("began")):
            self._output.start_at(began.changed)
            self._has_output = True

    def conclude(self, container: Json | None, *, is_idle: bool = False) -> None:
        """If the node's command has ended, report its result to the reconciler.

        `container` is Docker's description of the container, or None if it was removed.  Pass
        `is_idle` if the container was seen running without a command.

        The saved result is read last, so that a command that has just exited does not look lost.
        """
        if container is None or container["State"]["Status"] == "removing":
            self.session.fail("its container was removed")
            return
        latest = record.read(self._disk)
        is_dead = is_idle or not runs(container)
        if not self._is_answered_by(latest):
            if not runs(container):
                code = container["State"]["ExitCode"]
                why = f"its container has stopped with code {code}; see `docker logs`"
                why = _NOT_BEGUN.get(code, why)
                self.session.end_life(LifeEnd(self._number, EndCause.START, why))
        elif latest is None:
            why = "no command has been started in its container"
            self.session.end_life(LifeEnd(ANY_LIFE, EndCause.OUTDATED, why))
        elif latest.digest != self.digest:
            self.session.end_life(LifeEnd(latest.number, EndCause.OUTDATED, reasons.ANOTHER_BOOT))
        elif latest.end or is_dead:
            began = monotonic()
            self._read_last_lines(is_complete=is_dead)
            self.session.end_life(self.end_in(latest, container, late=monotonic() - began))

    def _read_last_lines(self, *, is_complete: bool) -> None:
        with suppress(ProviderError):
            self._find_output()
        if self._has_output:
            if not is_complete:
                self._output.begin()
            if is_complete or not self._output.has_ended.wait(LOG_S):
                self._output.finish()

    def finish(self) -> None:
        """Forward the rest of the command's output, unless that was already done."""
        if self._has_output:
            self._has_output = False
            self._output.finish()

    def end_in(self, latest: ContainerLife, container: Json, late: float = 0.0) -> LifeEnd:
        """Describe how the container's command ended, quoting its last output if it exited or timed
        out.

        `latest` is the command's status, as read from the container `late` seconds ago.
        """
        end, session = latest.as_end(late), self.session
        if end.cause is EndCause.TIME_LIMIT:
            seconds = session.spec.get("time_limit", 0)
            is_setup = session.spec.get("is_setup", False)
            # Only `silence_limit` records a reason.
            cause = latest.reason or reasons.time_limit_passed(seconds, is_setup=is_setup)
            reason = session.with_details(cause)
            reason = session.for_memory(reason) if self._output.lacked_memory else reason
        elif latest.is_exit:
            reason = session.why_exited(
                container, latest.end, latest.code, latest.ran or 0.0
            ).reason
        else:
            return end
        return replace(end, reason=reason)
