"""Takes a node's command through its stages: verifying, running, ready, stopping and ended.

The stages are written as sequential code.  Each wait runs the event loop, which reads output,
serves connections and reaps processes.  Anything that ends the node raises `Over` out of the
current wait.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import nullcontext, suppress

from cluster_reconciler.executors.node.containment import Processes
from cluster_reconciler.executors.node.keeper.command import (
    EMPTY_FOLDER,
    PARTIAL_COPY,
    Command,
    Shell,
)
from cluster_reconciler.executors.node.keeper.connections import Attachment
from cluster_reconciler.executors.node.keeper.gang import GangCoordinator
from cluster_reconciler.executors.node.keeper.life import (
    STATE_FILE,
    UNREAD_FILE,
    aged,
    fenced_up_to,
    finish,
    new_end,
)
from cluster_reconciler.executors.node.keeper.logs import STREAMS, Logs, encoded, replace_file
from cluster_reconciler.executors.node.keeper.main_process import stop_main_first
from cluster_reconciler.executors.node.keeper.pod import PodLog
from cluster_reconciler.executors.node.keeper.presence import OF_KEEPER
from cluster_reconciler.executors.node.keeper.python_environment import (
    activate,
    code_of,
    forget,
    forget_syncs,
    has_setup_ahead,
    inherit,
    is_at_hand,
    lacks_uv,
    prepare_build,
    recording_layer,
    remove_build,
    remove_layer,
)
from cluster_reconciler.executors.node.keeper.readiness import Readiness
from cluster_reconciler.executors.node.keeper.silence import SilenceWatch
from cluster_reconciler.executors.node.keeper.spool import SPOOL_COST
from cluster_reconciler.executors.node.keeper.steps import (
    END_S,
    NO_FOLDER,
    folder_check,
    is_in_job,
    is_srun,
    signal_tasks,
)
from cluster_reconciler.executors.node.keeper.streams import (
    DRAINED_MAX,
    FileTail,
    LineSplitter,
    Mask,
)
from cluster_reconciler.executors.node.keeper.swarm_client import SwarmClient
from cluster_reconciler.executors.node.keeper.timer import extend, note_job
from cluster_reconciler.executors.node.keeper.used_software import UsedSoftware, expect_changes
from cluster_reconciler.executors.node.keeper.wall_time import (
    REASON,
    TAKEN_BACK,
    TOO_SLOW,
    WallTime,
    follow_slurm,
)
from cluster_reconciler.executors.node.loop import FOREVER, NEVER, Loop
from cluster_reconciler.executors.node.machine import (
    LEASE_VARIABLE,
    how_it_ended,
    interface_of,
    read,
    read_file,
    send_signal,
)
from cluster_reconciler.executors.node.reasons import (
    DETAILS,
    INSTALL_IS_FIRST,
    RAISE,
    STOPPED,
    before_stop_killed,
    left_running,
    not_built,
    silence_limit_passed,
    time_limit_passed,
    verify_timed_out,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, NoReturn

    from cluster_reconciler.executors.node.protocol import Cause, End, Setup, Spec, Stage, State

SET_UP_FILE = "set-up"
SAVE_AGAIN_S = 5.0
SAVE_SOON_S = 2.0
"""The seconds to wait before saving to disk that a service is "running".  Most services are "ready"
by then, so one write covers both changes.
"""
BRIEF_S = 0.1
"""The seconds to wait before creating a running job's status file and empty log files.  Very short
jobs end first, and so are not slowed down by these writes.
"""
SHORT_LIFE_S = 1.0
HOLD_AGAIN_S = 1.0
SYNC_S = 3.0
"""A safety margin in seconds.  When the budget runs out, a command is killed this long before its
machine shuts itself down.
"""
GRACE_S = 5.0
"""The seconds for which a job's background processes may keep running after its command has exited.
"""
LOOK_S = 0.1
BUILD_NEWS_S = 2.0
FILE_TICK_S = 0.02
"""The pause in seconds between a node's setup script and its command.  File timestamps are coarse,
so without it the setup's files could be mistaken for the command's.
"""


class Over(Exception):
    """Raised in a node's supervisor when the node must end.  `reason` is None for a
    requested stop.
    """

    def __init__(self, cause: Cause, reason: str | None) -> None:
        super().__init__(reason)
        self.cause, self.reason = cause, reason


def _working_folder(spec: Spec) -> str:
    work = os.path.join(spec["folder"], "work")
    if os.path.islink(work):
        work = os.path.realpath(work)
    return os.path.expanduser(spec.get("workdir", "")) or work


class Keeper:
    """Starts, supervises and stops one node's command.  The process's working directory must be the
    node's folder.
    """

    def __init__(self, spec: Spec, loop: Loop, processes: Processes, *, is_first: bool) -> None:
        """Prepare to run the node that `spec` describes.  `is_first` means that no command has been
        started in the node's folder before.
        """
        self._spec, self._loop, self._processes = spec, loop, processes
        self._life, self._is_first = spec.get("life"), is_first
        folder, mask = spec["folder"], Mask(spec["secrets"])
        env = {**spec["env"], LEASE_VARIABLE: folder}
        self._shell = Shell(loop, processes, mask, _working_folder(spec), env)
        self._may_end = is_job = self._life is not None and self._life["may_end"]
        self._logs = Logs(folder, mask, self._warn, is_job=is_job)
        self._pod_log = PodLog(loop)
        self._logs.readers.append(self._pod_log.add)
        if self._life is not None:
            self._logs.continue_numbers()
        if not is_job:
            self._logs.make_files()
        loop.ticks.append(self._tick)
        self._wall_time = WallTime(folder, self._put_off_stop)
        if spec.get("may_expire"):
            loop.ticks.append(self._wall_time.tick)
        self._gang = (
            GangCoordinator(folder, spec["gang"], spec["life"]["number"])
            if "gang" in spec
            else None
        )
        self._awaits_gang: bool | None = None
        if self._gang is not None:
            loop.ticks.append(self._gang.tick)
        self.attachment = Attachment(
            loop, self._logs.recent, self._state, spec["orphan_after"], is_job=is_job
        )
        self.attachment.hold = spec.get("hold", 0.0)
        ready = spec["ready"]
        self._readiness = Readiness(ready, self._shell, self._wait) if ready else None
        self._stage: Stage = "verifying"
        self._reason: str | None = None
        self._end: End | None = None
        self._overdue_at = self._paid_until = NEVER
        self._clean = self._is_end_saved = self._has_state_file = False
        # On ext4 a file that replaces another goes to the disk at once.  Only an agent reads the
        # first state.
        self._save_at = time.monotonic() + BRIEF_S if "may_stay" in spec else 0.0
        self._hold_at = 0.0
        self._command: Command | None = None
        self._of_verify: set[int] = set()
        """The pids of the background processes that the node's pre-start checks (`verify`) have
        left running.
        """
        self._setup: Command | None = None
        """The node's `setup` command if it is running or has failed, or else None."""
        self._build: Command | None = None
        """The build of the Python environment, while that runs."""
        self._build_took = 0.0
        self._installs = "install" in spec.get("environment", ())
        self._software: UsedSoftware | None = None
        self._before_stop: Command | None = None
        self._outputs: list[Command | FileTail] = []
        self._swarm: SwarmClient | None = None
        self._silence: SilenceWatch | None = None

    def live(self) -> None:
        """Set up, start and watch the node's command.  When it exits or must stop, end all of the
        node's processes.
        """
        if "fetch_timeout" in self._spec:  # Now, because this process may be killed.
            OF_KEEPER.keep_outputs(self._spec["fetch_timeout"])
        try:
            self._prepare()
            self._provide_environment()
            if "setup" in self._spec:
                self._set_up(self._spec["setup"])
            if self._gang is not None:
                self._await_gang(self._gang)
            if "setup" in self._spec:
                with suppress(OSError):  # A full disk is the command's to report.
                    OF_KEEPER.after_setup()
            self._verify()
            self._start()
            self._await_readiness()
            self._watch()
        except Over as over:
            if over.cause == "exit" and self._may_end and not self._spec.get("is_setup"):
                self._await_rest()
            self._stop(over)

    def was_brief(self) -> bool:
        """Return whether the command exited by itself in less than `SHORT_LIFE_S` seconds.

        For tasks that short, it pays to reuse this supervisor process instead of starting a new
        one.
        """
        end = self._end
        return end is not None and end["cause"] == "exit" and (end["ran"] or 0.0) < SHORT_LIFE_S

    # -- the stages -------------------------------------------------------------------------------

    def _prepare(self) -> None:
        spec, shell, life = self._spec, self._shell, self._life
        if life is not None and fenced_up_to(spec["folder"]) >= life["number"]:
            raise Over("stopped", None)
        if life is None:  # For a life, `begin` has done this.
            with suppress(OSError):
                os.unlink(UNREAD_FILE)  # It belongs to an earlier start.
        if "workdir" not in spec:
            with suppress(OSError):
                # The record of `delivery.deliver`.  That module is not sent with a keeper.
                if os.path.exists(os.path.join(spec["folder"], "code.name")):
                    shell.files_hint = PARTIAL_COPY
                elif not os.listdir(shell.directory):
                    shell.files_hint = EMPTY_FOLDER
        elif not os.path.isdir(shell.directory):
            raise Over("start", f"its workdir {shell.directory} is no folder; create it")
        if "shell" in spec and not shell.choose(spec["shell"]):
            cause = f"its shell `{spec['shell'][0]}` is not found"
            raise Over("start", f"{cause}; install it on the node's machine, or change `shell`")
        # Otherwise gloo binds to what the host name resolves to, often 127.0.1.1.
        needs_interface = life and life["in_gang"] and "GLOO_SOCKET_IFNAME" not in shell.env
        address = shell.env.get("CLUSTER_RECONCILER_ADDRESS")
        if needs_interface and address and (interface := interface_of(address)):
            shell.env["GLOO_SOCKET_IFNAME"] = interface

    def _provide_environment(self) -> None:
        spec = self._spec
        try:
            if not (self._is_first or self._installs):
                remove_layer(spec["folder"])
            if "environment" in spec:
                self._enter_environment()
            elif not self._is_first:
                forget(spec["folder"])
        except OSError as error:
            raise Over("start", self._not_built(None, str(error))) from None

    def _enter_environment(self) -> None:
        spec = self._spec
        if spec.get("is_setup"):
            forget_syncs(spec["folder"])
        inherit(spec)
        if not is_at_hand(spec):
            with recording_layer(spec) if self._installs else nullcontext():
                self._build_environment(spec["environment"]["seconds"])
        code = code_of(spec, self._shell.directory)
        if lacks_uv(spec, code):
            self._build_environment(spec["environment"]["seconds"], only_uv=True)
        activate(self._shell, spec, code)
        if spec["environment"].get("is_private") and (spec.get("is_setup") or "setup" in spec):
            expect_changes(spec["folder"])

    def _not_built(self, code: int | None, error: str) -> str:
        spec = self._spec
        has_file = "environment" in spec and bool(spec["environment"]["name"])
        text = not_built(code, error, has_requirements=has_file, has_install=self._installs)
        if code and self._installs and has_setup_ahead(spec):
            return f"{text}; {INSTALL_IS_FIRST}"
        return text

    def _build_environment(self, seconds: float, *, only_uv: bool = False) -> None:
        try:
            build = self._run(prepare_build(self._spec, only_uv=only_uv), self._logs.source)
            self._build = build
            self._enter("verifying")
            while not build.has_ended() and build.ran() < seconds:
                if not self._wait(build.has_ended, min(BUILD_NEWS_S, seconds - build.ran())):
                    self.attachment.send_state()
        finally:
            self._build = None
            remove_build(self._spec["folder"])
        if not build.has_ended():
            late = f"it {time_limit_passed(seconds, is_setup=True)}; {RAISE} setup_time"
            raise Over("time_limit", self._not_built(None, late))
        build.drain()
        if build.code != 0:
            raise Over("check", self._not_built(build.code, build.last_error()))
        self._build_took += build.ran()
        if self._spec["verify"]:  # They send no state, so they would show as part of the build.
            self.attachment.send_state()

    def _set_up(self, setup: Setup) -> None:
        if read_file(SET_UP_FILE) != setup["digest"].encode():
            self._setup = self._run(setup["command"], self._logs.source)
            self._enter("verifying")
            if not self._wait(self._setup.has_ended, setup["seconds"] - self._build_took):
                late = time_limit_passed(setup["seconds"], is_setup=True)
                raise Over("time_limit", self._setup.with_details(late))
            self._setup.check_memory()
            if self._setup.code != 0:
                self._command = self._setup  # Its exit is that of the life.
                raise Over("exit", self._exit_reason(self._setup))
            self._terminate_all()
            self._loop.run_until(self._processes.have_ended, self._spec["stop_time"])
            self._processes.kill()
            self._setup.drain()
            self._setup = None
            replace_file(SET_UP_FILE, setup["digest"].encode())
            time.sleep(FILE_TICK_S)

    def _await_gang(self, gang: GangCoordinator) -> None:
        """Wait until all nodes that must start together (the gang) have finished their setup.

        Otherwise this node's command might time out while it waits for a slower node.
        """
        while not gang.may_start():
            if not self._awaits_gang:
                self._awaits_gang = True
                self._enter("verifying")
            self._wait(lambda: False, 2 * LOOK_S)
        self._awaits_gang = False

    def _verify(self) -> None:
        limit = self._spec["verify_time"]
        if line := folder_check(self._shell.directory):
            self._verify_folder(line, limit)
        for line in self._spec["verify"]:
            check = self._run(line, self._logs.source)
            if not self._wait(check.has_ended, limit):
                late = verify_timed_out(limit, check.last_words())
                raise Over("check", check.with_details(late))
            if check.code != 0:
                raise Over("check", check.with_details(f"`verify` {check.cause(ends_node=True)}"))
            check.drain()
            self._of_verify = self._processes.living()

    def _verify_folder(self, line: str, limit: float) -> None:
        """Check that the working folder exists on every host of a multi-host Slurm job.  If it does
        not, raise `Over`, which ends the node.

        The check runs the `srun` command `line` for up to `limit` seconds.  A timeout or any other
        failure is ignored, because the user's command may not need `srun` at all.
        """
        check = self._run(line, self._logs.source)
        if not self._wait(check.has_ended, limit):
            check.discard()
        elif check.code == NO_FOLDER:
            key = "workdir" if "workdir" in self._spec else "state_dir"
            cause = f"not all hosts of its job have its folder {self._shell.directory}"
            raise Over("start", f"{cause}; set `{key}` to a folder that they share")

    def _start(self) -> None:
        if self._readiness is not None and (obstacle := self._readiness.obstacle()):
            raise Over("check", obstacle)
        if silence := self._spec.get("silence_limit"):
            folder = self._shell.directory
            self._silence = SilenceWatch(silence["seconds"], folder, silence["files"])
            self._loop.ticks.append(self._silence.tick)
        limit = SPOOL_COST if self._may_end else DRAINED_MAX
        for stream, names in self._spec["sources"].items():
            for name in names:
                path = os.path.join(self._shell.directory, self._at_home(name))
                lines = self._logs.source(stream)
                tail = FileTail(
                    self._loop, path, lines, from_end=not self._is_first, drained_max=limit
                )
                self._outputs.append(tail)
                self._awaited(lines)  # Only now: an earlier life's text makes no node ready.
        if "environment" in self._spec and self._may_end and not self._spec.get("is_setup"):
            self._software = UsedSoftware(self._spec["folder"])
        if line := self._spec["command"]:
            self._command = self._run(line, lambda name: self._awaited(self._logs.source(name)))
        self._overdue_at = time.monotonic() + self._spec.get("time_limit", NEVER)
        if self._spec.get("is_setup"):  # The build and the setup share `setup_time`.
            self._overdue_at -= self._build_took
        self._hold_at = 0.0  # Pass the new deadline to the machine's timer at once.
        self._stage = "running"
        self._save_at = time.monotonic() + (BRIEF_S if self._may_end else SAVE_SOON_S)
        self.attachment.send_state()

    def _await_readiness(self) -> None:
        if self._readiness is None:
            self._wait(lambda: False, self._spec["ready_after"])
        elif late := self._readiness.until_ready(self._logs.note, self._warn):
            self._fail(late)
        self._enter("ready")
        if self._spec["swarm"] is not None:
            self._swarm = SwarmClient(self._loop, self._spec["swarm"], self._logs.note)

    def _watch(self) -> None:
        ready = self._spec["ready"]
        if self._readiness is not None and ready is not None and ready["every"]:
            self._fail(self._readiness.until_failed(ready["every"], self._logs.note))
        self._wait(lambda: False, NEVER)

    def _await_rest(self) -> None:
        """Wait a limited time for the background processes that a job's command has left running.

        They may still be writing results.  So call this before recording or reporting the job's
        end, which triggers the fetch of outputs.
        """

        def rest() -> set[int]:
            return self._processes.living() - self._of_verify

        def is_over() -> bool:
            is_asked = self.attachment.asked_to_stop or self._loop.stop_signal is not None
            return is_asked or self._must_hurry() or self._wall_time.is_near or not rest()

        began = time.monotonic()
        # No signal tells of the end of a grandchild.
        while not self._loop.run_until(is_over, LOOK_S) and time.monotonic() < began + GRACE_S:
            pass
        if pids := sorted(rest()):
            lines = (read(pid, "cmdline").replace(b"\0", b" ") for pid in pids)
            commands = [
                " ".join(self._shell.mask(line).decode("utf-8", "replace").split())
                for line in lines
            ]
            self.complain(left_running(commands, min(GRACE_S, round(time.monotonic() - began, 1))))

    def _stop(self, over: Over) -> None:
        """Stop the node for the reason in `over`.  Run the `before_stop` hook, send the stop
        signal, and kill whatever is left when the grace period (`stop_time`) runs out.

        The reconciler is told the reason before that wait, so that it does not show a failed node
        as running.
        """
        processes, seconds = self._processes, self._spec["stop_time"]
        self._reason = over.reason and self._shell.mask.text(over.reason)
        if self._life is not None:
            self._end_life(self._life["number"], over)
        if self._life is None or not (processes.have_ended() and self.attachment.is_caught_up()):
            self._enter("stopping")  # Otherwise "ended" follows at once.
        if self._swarm is not None:
            self._swarm.leave(self._reason or "the node was asked to end")
        if self._life is None:
            self._begin_stop()
        left, first = seconds, self._spec.get("stop_signal", "TERM")
        if (before_stop := self._before_stop) is not None:
            self._await_before_stop(before_stop)
            self._terminate()
            # Count at most the limit of `before_stop`, so that a delayed keeper does not shorten
            # the command's stop time.
            used = min(time.monotonic() - before_stop.begun, self._spec["before_stop"]["seconds"])
            left, first = seconds - used, "before_stop began"
        if not processes.adopts:
            self._loop.ticks.append(lambda _now: 0.1)  # No signal tells of the end of an orphan.
        self._await_processes(left, f"killed {seconds:g} s after {first}; {RAISE} stop_time")
        for pid in self._sruns():  # Its tasks would outlive a KILL.
            send_signal(pid, signal.SIGTERM)
        self._loop.run_until(lambda: not self._sruns(), END_S)
        self._clean = processes.kill()
        for output in self._outputs:
            output.drain()
        if self._reason is not None and self._reason != how_it_ended(0):
            self._logs.note_in_file(self._reason.partition(DETAILS)[0])
        if self._end is not None and not self._is_end_saved:  # The disk may have room by now.
            finish(self._spec["folder"], self._end)
        self._pod_log.flush()
        OF_KEEPER.keeper_ends(
            self._spec, self._end, was_asked=over.reason is None, hold=self.attachment.hold
        )
        self._enter("ended")
        self.attachment.flush()
        may_be_read = self._life is not None or self.attachment.orphan_after > 0
        if may_be_read and (unread := self.attachment.unread()):
            replace_file(UNREAD_FILE, unread)

    def _await_processes(self, seconds: float, complaint: str) -> None:
        have_ended = self._processes.have_ended
        if not self._loop.run_until(lambda: have_ended() or self._is_late(), seconds):
            self.complain(complaint)
        elif time.monotonic() >= self._wall_time.kill_at and not have_ended():
            self.complain(TOO_SLOW)

    def _end_life(self, number: int, over: Over) -> None:
        """Start shutting down the node's command, and write its outcome to disk.

        `number` counts how often the command has been started, and `over` says why it must end.

        The outcome has an exit code only if the command had already exited by itself.  That is
        checked right before stopping it, because an exit in between would be mistaken for a stop.
        """
        self._processes.collect()
        command = self._command
        code = command.code if command else None
        self._begin_stop()
        cause: Cause
        # Whoever signals the keeper, as at a shutdown, may have signalled the command too.
        if command is None or code is None or self._loop.stop_signal is not None:
            cause = "lost" if over.cause == "exit" else over.cause
            code = None
        else:
            lacked_memory = command.check_memory()
            cause, code, reason = "exit", command.code, self._exit_reason(command)
            # Otherwise keep the first reason: other processes may have printed since the exit.
            if over.cause != "exit" or lacked_memory:
                self._reason = self._shell.mask.text(reason)
        begun = command or self._setup
        ran = begun.ran() if begun else None
        if ran is not None and self._spec.get("is_setup"):
            ran += self._build_took
        if self._setup is not None and self._reason and cause in {"exit", "time_limit"}:
            self._reason = f"`setup` {self._reason}"
        self._end = new_end(number, cause, self._reason or STOPPED, code, ran)
        if self._wall_time.has_notice and code != 0:
            self._end["is_last"] = True
        if OF_KEEPER.address and command is not None and command.earlier_kills:
            self._end["follows_kill"] = True
        if self._software and (report := self._software.packed(self._shell.mask)):
            self._end["software"] = report
        # Date the end to the command's exit, because a gang blames its earliest failure.
        if command is not None:
            self._end["at"] -= time.monotonic() - command.begun - command.ran()
        self._is_end_saved = finish(self._spec["folder"], self._end)

    def _exit_reason(self, command: Command) -> str:
        for output in self._outputs:
            output.drain()
        if command.code == 0 and self._may_end:
            return how_it_ended(0)
        return command.with_details(command.cause(ends_node=True))

    def _begin_stop(self) -> None:
        """Take the first step of stopping the node: either run the user's `before_stop` hook, or
        send the stop signal.

        The hook is used only if the command is still running and there is time for a graceful stop.
        """
        before_stop, command = self._spec.get("before_stop"), self._command
        if before_stop and command and not command.has_ended() and not self._must_hurry():
            self._logs.note("running before_stop")
            try:
                sources = map(self._logs.source, STREAMS)
                self._before_stop = Command(self._shell, before_stop["command"], *sources)
            except OSError as error:
                self.complain(f"`before_stop` cannot be started: {error.strerror}")
        if self._before_stop is None:
            self._terminate()

    def _await_before_stop(self, before_stop: Command) -> None:
        """Wait for `before_stop` to finish, and kill it at its time limit.

        Processes that it leaves running are stopped with the node's other processes.
        """
        self._outputs.append(before_stop)
        limit = self._spec["before_stop"]["seconds"]
        left = before_stop.begun + limit - time.monotonic()
        is_late = not self._loop.run_until(lambda: before_stop.has_ended() or self._is_late(), left)
        before_stop.drain()
        if before_stop.code is None:
            before_stop.discard()
        if is_late:
            self.complain(before_stop_killed(limit))
        elif before_stop.code:
            self.complain(f"`before_stop` {before_stop.cause()}")

    def _terminate(self) -> None:
        name, command = self._spec.get("stop_signal"), self._command
        if name and command is not None and not command.has_ended():
            stop_main_first(self._loop, command.pid, name, then=self._terminate_all)
        else:
            self._terminate_all()

    def _terminate_all(self) -> None:
        sruns = self._sruns()
        self._processes.send(signal.SIGTERM, sruns)
        self._processes.send(signal.SIGCONT, sruns)  # A stopped process cannot act on TERM.
        signal_tasks(sruns, signal.SIGTERM)

    def _sruns(self) -> list[int]:
        return [*filter(is_srun, self._processes.living())] if is_in_job() else []

    # -- helpers ----------------------------------------------------------------------------------

    def _run(self, line: str, source: Callable[[str], LineSplitter]) -> Command:
        self._wait(lambda: True, 0.0)  # A node that has to end starts nothing more.
        try:
            command = Command(self._shell, line, *map(source, STREAMS))
        except OSError as error:
            cause = f"its command cannot be started: {error.strerror}"
            raise Over("start", f"{cause}; see `ulimit -a`") from None
        self._outputs.append(command)
        return command

    def _at_home(self, name: str) -> str:
        home = self._shell.env.get("HOME")
        return home + name[1:] if home and name.startswith("~/") else os.path.expanduser(name)

    def _awaited(self, lines: LineSplitter) -> LineSplitter:
        if self._readiness is not None:
            self._readiness.read(lines)
        if self._silence is not None:
            lines.raw.append(self._silence.hear)
        return lines

    def _warn(self, text: str) -> None:
        self.attachment.warn(text)

    def complain(self, text: str) -> None:
        """Write a warning to the node's log, and send it to the reconciler."""
        self._logs.note(text)
        self._warn(text)

    def _fail(self, why: str, cause: Cause = "check") -> NoReturn:
        for output in self._outputs:
            output.drain()
        raise Over(cause, self._command.with_details(why) if self._command else why)

    def _wait(self, holds: Callable[[], bool], seconds: float) -> bool:
        """Wait until `holds()` is true, or return False after `seconds`.  Raises Over if the node
        must end.
        """

        def goes_on() -> bool:
            self._raise_if_over()
            return holds()

        return self._loop.run_until(goes_on, seconds)

    def _raise_if_over(self) -> None:
        if self.attachment.asked_to_stop:
            raise Over("stopped", None)
        if self._loop.stop_signal is not None:
            raise Over("lost", OF_KEEPER.why_stopped(self._loop.stop_signal))
        if time.monotonic() >= self._orphaned_at():
            seconds = self.attachment.orphan_after
            raise Over("orphaned", f"no reconciler was attached for {seconds:g} s")
        if self.attachment.is_out_of_reach():  # The next reconciler would start it a second time.
            reason = "its keeper's socket was removed while no reconciler was attached"
            raise Over("orphaned", reason)
        if self._command is not None and self._command.has_ended():
            raise Over("exit", self._exit_reason(self._command))
        if time.monotonic() >= self._overdue_at:
            seconds, is_setup = self._spec["time_limit"], self._spec.get("is_setup", False)
            self._fail(time_limit_passed(seconds, is_setup=is_setup), "time_limit")
        if self._silence is not None and self._silence.is_over:
            self._fail(silence_limit_passed(self._spec["silence_limit"]["seconds"]), "time_limit")
        # An attached reconciler enforces the budget itself.
        is_alone = self.attachment.alone_since < NEVER
        if is_alone and time.monotonic() + self._spec["stop_time"] + SYNC_S >= self._paid_until:
            raise Over("orphaned", "budget.total was nearly spent while no reconciler was attached")
        if self._wall_time.has_notice:
            if self._stage == "verifying" or self._spec.get("is_setup"):  # That uses up no try.
                raise Over("stopped", f"was stopped because {TAKEN_BACK}")
            raise Over("lost", TAKEN_BACK)
        if self._wall_time.is_near:
            raise Over("stopped", REASON)
        if is_alone and self._gang is not None and self._gang.has_failed:
            raise Over("stopped", "was stopped because another member of its gang has failed")

    def _put_off_stop(self) -> bool:
        # An attached reconciler follows the time limit itself, and stops some services early.
        decides = self.attachment.alone_since < NEVER or self.attachment.hold > 0
        spec = self._spec
        return decides and follow_slurm(spec["folder"], spec["env"], spec["stop_time"])

    def _orphaned_at(self) -> float:
        return self.attachment.alone_since + self.attachment.patience

    def _holds_machine(self) -> bool:
        """Return whether this process must keep postponing its machine's self-destruct timer."""
        return 0 < self.attachment.hold < FOREVER

    def _is_late(self) -> bool:
        """Return whether the stopping command must be killed now, without the rest of its grace
        period.
        """
        return self._must_hurry() or time.monotonic() >= self._wall_time.kill_at

    def _must_hurry(self) -> bool:
        """Return whether the reconciler is gone and the node is not allowed to outlive it."""
        return self.attachment.patience == 0 and self.attachment.alone_since < NEVER

    def _enter(self, stage: Stage) -> None:
        self._stage = stage
        if stage == "ended" and self._is_brief_local_success():
            self._save_at = NEVER
        else:
            self._save(time.monotonic())
        self.attachment.send_state()

    def _is_brief_local_success(self) -> bool:
        """Return whether a local job has succeeded before its state was ever saved.  It needs no
        state file then, because `life.json` has all that the local provider asks about it.
        """
        has_succeeded = self._is_end_saved and self._end is not None and self._end["code"] == 0
        return has_succeeded and not self._has_state_file and self._spec.get("may_stay", False)

    def _save(self, now: float) -> None:
        if self._stage in ("running", "ready"):
            self._logs.make_files()
        is_saved = replace_file(STATE_FILE, encoded(self._state()))
        self._has_state_file |= is_saved
        self._save_at = NEVER if is_saved else now + SAVE_AGAIN_S

    def _tick(self, now: float) -> float:
        if self._loop.has_child_news:
            self._loop.has_child_news = False
            self._processes.collect()
        if now >= self._save_at:
            self._save(now)
        if self._holds_machine() and now >= self._hold_at:
            seconds = self.attachment.hold
            needs_limit = "time_limit" not in self._spec
            self._paid_until = now + extend(seconds + HOLD_AGAIN_S, needs_limit=needs_limit)
            killed_at = self._overdue_at + self._spec["stop_time"]
            note_job((self._paid_until if needs_limit else killed_at) - now)
            self._hold_at = now + HOLD_AGAIN_S
        ahead = [at for at in (self._orphaned_at(), self._overdue_at, self._hold_at) if at > now]
        return min([self._save_at, *ahead]) - now

    def _state(self) -> State:
        command = self._command
        state: State = {
            "t": "state",
            "stage": self._stage,
            "pids": {
                "keeper": self._processes.own_pid,
                **({"command": command.pid} if command else {}),
            },
            "lines": self._logs.recent.counts,
            "code": command.code if command else None,
            "reason": self._reason,
            "clean": self._clean,
        }
        if self._setup is not None and self._stage == "verifying":
            state["sets_up"] = True
        if (build := self._build) is not None:
            state["builds_for"] = max(0.0, self._spec["environment"]["seconds"] - build.ran())
            state["built_for"], state["build_line"] = build.ran(), build.latest_line()
            if self._installs:
                state["installs"] = True
        if self._awaits_gang is not None:
            state["awaits_gang"] = self._awaits_gang
        if self._end is not None:
            state["end"] = aged(self._end)
        return state
