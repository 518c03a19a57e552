"""Starts or attaches to one run of a container's command (a life), and reports its recorded end."""

from contextlib import suppress
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.executors.node import reasons
from cluster_reconciler.executors.node.keeper.readiness import next_check_delay
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.containers import is_running
from cluster_reconciler.executors.providers.docker.engine.api import Json
from cluster_reconciler.executors.providers.docker.scripts import lives
from cluster_reconciler.executors.providers.docker.supervisor import record
from cluster_reconciler.executors.providers.docker.supervisor.output import last_error_line
from cluster_reconciler.executors.providers.docker.supervisor.record import CAUSES, ContainerLife
from cluster_reconciler.executors.providers.docker.supervisor.session import ContainerSession
from cluster_reconciler.executors.providers.docker.supervisor.shell import ContainerShell
from cluster_reconciler.messages import EndCause, LifeEnd
from cluster_reconciler.messages.lives import ANY_LIFE

LOG_WAIT_S = 0.5
"""The seconds to wait for an ended command's last lines to appear in the container's log."""

_START_FAILURES = {
    lives.NO_SLEEP: CAUSES["no-sleep"],
    lives.NO_RECORD: "the node's start cannot be recorded; free up space on the engine's disk",
}


class LifeSession:
    """Manages one execution of a command, in a container that is reused for several commands.

    It starts the command if necessary, monitors it, and reports how it ended.

    Use it only from the container's monitoring thread.  The exceptions are `stop_supervising`,
    `flush_output` and `describe_end`, which a thread that stops the node may call.
    """

    def __init__(self, session: ContainerSession) -> None:
        self.session, self._disk, self._output = session, session.disk, session.output
        life = session.spec["life"]
        self._number, self.digest = life["number"], life["digest"]
        self._has_output = False

    @property
    def is_over(self) -> bool:
        """Return whether the command has ended or has been asked to stop."""
        return self.session.end is not None or self.session.asked_to_end

    def stop_supervising(self) -> None:
        """Cancel any upload, and prevent the command from starting.  Any thread may call this."""
        self.session.asked_to_end = self.session.uploader.is_cancelled = True

    def start_and_supervise(self, shell: ContainerShell) -> None:
        """Start the container's command unless it is already running, and monitor it through
        `shell`.

        When the command ends, the shell exits with it, so callers should expect an OSError at that
        point.
        """
        if not self._ensure_started(shell):
            return
        self._skip_earlier_output()
        shell.ask(lives.request_stop_script("check", self.session.supervise(shell)))
        while not self.is_over:
            shell.wait(1)

    def _ensure_started(self, shell: ContainerShell) -> bool:
        """Start the command unless it has already been started, and return whether it is running
        now.
        """
        since, is_given = monotonic(), False
        while not self.is_over:
            stage, fence, line = (shell.ask(lives.STATE) + " ").split(" ", 2)
            latest = record.parse_command_record(line)
            if self._is_already_started(latest):
                if latest and latest.digest == self.digest and not latest.end and stage != "idle":
                    return True
                container = self._disk.engine.inspect(self._disk.container["Id"])
                self.report_if_ended(container, is_idle=stage == "idle")
            elif stage != "idle":
                shell.ask(lives.cancel_outdated_script(self._number))
            elif int(fence) >= self._number:
                self.session.report_command_end(
                    LifeEnd(int(fence), EndCause.STOPPED, reasons.STOPPED_BEFORE_START)
                )
            elif fault := self.session.uploader.upload_missing(
                shell, self.session.report_upload_progress
            ):
                self.session.report_command_end(LifeEnd(self._number, EndCause.START, fault))
            elif is_given:
                fault = "its container has not taken the command; raise memory, or shorten env"
                self.session.report_command_end(LifeEnd(self._number, EndCause.START, fault))
            else:
                shell.ask(self.session.script)
                since, is_given = monotonic(), True
            shell.wait(next_check_delay(monotonic() - since))
        return False

    def _is_already_started(self, latest: ContainerLife | None) -> bool:
        """Return whether the container has already started this object's command, or a later one.

        Starts are numbered, and `latest` describes the container's most recent one.
        """
        return self._number <= (latest.number if latest else ANY_LIFE)

    def _skip_earlier_output(self) -> None:
        """Make the log reader skip the lines that the container printed before the current command
        started.
        """
        if not self._has_output and (began := self._disk.read_state_file("began")):
            self._output.skip_lines_before(began.changed)
            self._has_output = True

    def report_if_ended(self, container: Json | None, *, is_idle: bool = False) -> None:
        """If the node's command has ended, report its result to the reconciler.

        `container` is Docker's description of the container, or None if it was removed.  Pass
        `is_idle` if the container was seen running without a command.

        The saved result is read last, so that a command that has just exited does not look lost.
        """
        if container is None or container["State"]["Status"] == "removing":
            self.session.fail("the node's container was removed")
            return
        latest = record.read_command_record(self._disk)
        is_dead = is_idle or not is_running(container)
        if not self._is_already_started(latest):
            if not is_running(container):
                why = self._why_container_stopped(container, is_unused=latest is None)
                self.session.report_command_end(LifeEnd(self._number, EndCause.START, why))
        elif latest is None:
            why = "no command has been started in its container"
            self.session.report_command_end(LifeEnd(ANY_LIFE, EndCause.OUTDATED, why))
        elif latest.digest != self.digest:
            self.session.report_command_end(
                LifeEnd(latest.number, EndCause.OUTDATED, reasons.ANOTHER_BOOT)
            )
        elif latest.end or is_dead:
            began = monotonic()
            self._read_last_lines(is_complete=is_dead)
            self.session.report_command_end(
                self.describe_end(latest, container, late=monotonic() - began)
            )

    def _why_container_stopped(self, container: Json, *, is_unused: bool) -> str:
        """Explain why the container stopped before it took the command.

        The log is quoted, because it is removed with the container.  That is done only if the
        container `is_unused`, since the log would otherwise end with an earlier command's output.
        """
        code = container["State"]["ExitCode"]
        if code in _START_FAILURES:
            return _START_FAILURES[code]
        why = f"its container has stopped with code {code}"
        line = last_error_line(self._disk.engine, container["Id"]) if is_unused else ""
        return f"{why}: {line}" if line else why

    def _read_last_lines(self, *, is_complete: bool) -> None:
        """Read the last log lines of a command that has ended.

        Pass `is_complete` if the container is idle or has stopped.  Otherwise, wait briefly for
        lines that are still on their way.
        """
        with suppress(ProviderError):
            self._skip_earlier_output()
        if self._has_output:
            if not is_complete:
                self._output.ensure_following()
            if is_complete or not self._output.has_ended.wait(LOG_WAIT_S):
                self._output.finish()

    def flush_output(self) -> None:
        """Forward the rest of the command's output, unless that was already done."""
        if self._has_output:
            self._has_output = False
            self._output.finish()

    def describe_end(self, latest: ContainerLife, container: Json, late: float = 0.0) -> LifeEnd:
        """Describe how the container's command ended, quoting its last output if it exited or timed
        out.

        `latest` is the command's status, as read from the container `late` seconds ago.
        """
        end, session = latest.to_life_end(late), self.session
        if end.cause is EndCause.TIME_LIMIT:
            seconds = session.spec.get("time_limit", 0)
            is_setup = session.spec.get("is_setup", False)
            # Prefer the recorded reason.  TIME_LIMIT also covers a command that printed nothing for
            # too long (`silence_limit`), and the default message would be wrong for that.
            cause = latest.reason or reasons.time_limit_message(seconds, is_setup=is_setup)
            reason = session.with_command_and_output(cause)
            reason = session.with_memory_advice(reason) if self._output.lacked_memory else reason
        elif latest.has_ended_by_itself:
            reason = session.why_exited(
                container, latest.end, latest.code, latest.ran or 0.0
            ).reason
        else:
            return end
        return replace(end, reason=reason)
