"""Starts, attaches to and stops the lives of local nodes, by the rules of `node/keeper/life.py`.

These nodes join by being attached, and not through the swarm listener, which cannot tell the end of
a command from the loss of a machine.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.node.keeper import life
from cluster_reconciler.executors.node.protocol import Spec
from cluster_reconciler.executors.node.reasons import ANOTHER_BOOT
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError
from cluster_reconciler.executors.providers.common.reporter import (
    KeeperReporter,
    Reporter,
    parse_life_end,
)
from cluster_reconciler.executors.providers.process import kept
from cluster_reconciler.executors.providers.process.processes import pids_of_node
from cluster_reconciler.executors.providers.process.sessions import KeeperSessions
from cluster_reconciler.executors.support.shortages import is_shortage
from cluster_reconciler.messages import AttemptIdentity, EndCause, LifeEnd


class LocalCommandRunner:
    """Starts, monitors and stops the commands of local nodes that keep their directory across
    restarts.  One execution of such a command is called a life.

    Calls for the same `AttemptIdentity` must not overlap.  Methods raise OSError, ProviderError or
    RuntimeError, as those of `KeeperSessions` do.
    """

    def __init__(self, sessions: KeeperSessions) -> None:
        self._sessions = sessions
        self._answered: dict[AttemptIdentity, Reporter] = {}
        """The nodes whose latest start request launched no process, because the command had already
        ended or could not start.

        Each value is the object that reported this outcome to the driver.
        """
        self._stopped: dict[AttemptIdentity, LifeEnd | None] = {}
        """The nodes that are known to have no process left, each with how its last command ended,
        if that was reported.
        """
        self._followed: set[AttemptIdentity] = set()
        self.unread: Callable[[AttemptIdentity, str, int, str], None] | None = None

    def start(
        self,
        path: Path,
        context: BootstrapContext,
        spec: Spec,
        order: kept.StartSettings,
        prepare: Callable[[], None],
    ) -> None:
        """Start the command of the local node whose directory is `path`.

        If the requested command is already running, monitor it instead.  If it has already ended,
        report its result through `context`.  Only a real start calls `prepare`, which copies the
        node's files.
        """
        identity, number = context.identity, spec["life"]["number"]
        self._followed.add(identity)
        answered = self._answered.pop(identity, None)
        session = self._sessions.get(identity)
        if (
            session
            and session.life is not None
            and number <= session.life
            and not session.ended.is_set()
        ):
            if session.order.boot_digest == order.boot_digest:
                session.report_to(context)
            else:
                self._report_end(context, LifeEnd(session.life, EndCause.OUTDATED, ANOTHER_BOOT))
            return
        start = None if session or self.is_stopped(identity) else _find_running_keeper(path)
        verdict = life.decide_start(str(path), number, order.boot_digest, runs=start is not None)
        if verdict == "start":
            if session or start or (number > 1 and life.read_life_record(str(path))):
                self._stop_processes(identity, path)
            self.launch(path, context, spec, order, prepare)
        elif not isinstance(verdict, str):
            if not (session or answered or self.is_stopped(identity)):
                KeeperReporter(context).forward_unread_output(str(path))
            self._report_end(
                context, self._saved_or_reported_result(identity, parse_life_end(verdict))
            )
        else:
            assert start is not None, "cannot attach to a keeper that is not running"
            if misfit := start.why_incompatible(order):
                self._report_end(context, LifeEnd(start.order.life or 0, EndCause.OUTDATED, misfit))
            elif not self._sessions.attach(path, context, start):
                lost = LifeEnd(number, EndCause.LOST, kept.why_node_ended(path, start))
                self._report_end(context, self._read_command_result(identity, path) or lost)

    def launch(
        self,
        path: Path,
        context: BootstrapContext,
        spec: Spec,
        order: kept.StartSettings,
        prepare: Callable[[], None],
    ) -> None:
        """Call `prepare` to copy the node's files, and start its command.  Unlike `start`, this
        assumes that the command has not been started yet, and that the node has no processes.
        """
        self._followed.add(context.identity)
        try:
            prepare()
            self._sessions.start(path, context, spec, order)
        except (OSError, ProviderError) as error:
            if is_shortage(error):
                raise
            # Report the failure as the command's result.  An exception would make the reconciler
            # remove the node's folder, which may hold checkpoints.
            reason = f"its command cannot be started: {error}"
            self._report_end(context, LifeEnd(spec["life"]["number"], EndCause.START, reason))
        else:
            self._stopped.pop(context.identity, None)

    def stop(self, identity: AttemptIdentity, path: Path, number: int) -> LifeEnd | None:
        """Stop the command of the node in the directory `path`.  Return how it ended, or None if no
        command has started.

        Start requests are numbered.  Those up to `number` are rejected from now on, so that a
        delayed one cannot undo the stop.
        """
        try:
            life.block_starts_up_to(str(path), number)
        finally:
            # Stop the command even if its folder cannot be written.
            self._answered.pop(identity, None)
            self._stop_processes(identity, path)
        reported = self._stopped[identity]
        is_final = (
            reported is not None and reported.life == number and reported.cause is EndCause.EXIT
        )
        return reported if is_final else self._read_command_result(identity, path)

    def is_stopped(self, identity: AttemptIdentity) -> bool:
        """Return whether the node is known to have no processes, because this provider saw them all
        exit and has not restarted the node.
        """
        return identity in self._stopped

    def saved_start_reply(self, identity: AttemptIdentity) -> Reporter | None:
        """Return the saved reply to a request to start this node, so that it can be sent again.

        A reply is saved only if nothing was launched, for example because the command had already
        ended.  Otherwise return None.
        """
        return self._answered.get(identity)

    def forward_unread_output(self, identity: AttemptIdentity, path: Path) -> None:
        """Pass the lines that a stopped node printed while no reconciler was reading to the
        callback `self.unread`.  `path` is the node's directory.

        Do nothing if this process was monitoring the node, since it has received the lines already.
        """
        if (
            self.unread is not None
            and identity not in self._followed
            and life.read_life_record(str(path))
        ):
            for report in life.unread_output(str(path)):
                for number, line in enumerate(report["text"].split("\n"), report["number"]):
                    self.unread(identity, report["stream"], number, line)

    def forget(self, identity: AttemptIdentity) -> None:
        """Discard all state about a node whose directory has been removed."""
        self._followed.discard(identity)
        self._sessions.jobs.discard(identity)
        self._answered.pop(identity, None)
        self._stopped.pop(identity, None)

    def _stop_processes(self, identity: AttemptIdentity, path: Path) -> None:
        """Stop all processes of the node in `path`, or raise ProviderError if some survive."""
        if self.is_stopped(identity):
            return
        sessions = self._sessions
        session = sessions.get(identity)
        if not (sessions.end(session) if session else sessions.stop_inherited_node(identity, path)):
            raise unkillable_processes_error(str(path))
        last = sessions.get(identity)
        self._stopped[identity] = last.life_end if last else None
        sessions.forget(identity)

    def _report_end(self, context: BootstrapContext, end: LifeEnd) -> None:
        """Tell the reconciler how the node's command ended, and keep the report for resending."""
        reporter = self._answered[context.identity] = Reporter(context, life=end.life)
        reporter.report_command_end(end)

    def _read_command_result(self, identity: AttemptIdentity, path: Path) -> LifeEnd | None:
        """Return how the latest command of the node in `path` ended, or None if that is unknown."""
        # Ignore a malformed result file.  It lies in the node's folder, where the user's command
        # may have overwritten it.
        with suppress(KeyError, TypeError, ValueError):
            if (recorded := life.read_end_record(str(path))) is not None:
                return self._saved_or_reported_result(identity, parse_life_end(recorded))
        return self._stopped.get(identity)

    def _saved_or_reported_result(self, identity: AttemptIdentity, recorded: LifeEnd) -> LifeEnd:
        """Choose between two accounts of how the node's command ended: `recorded`, which was read
        from disk, and the one that its supervisor process sent us.

        `recorded` wins unless it only says "lost", which can happen when the disk was too full to
        save the real result.
        """
        session = self._sessions.get(identity)
        reported = session.life_end if session else self._stopped.get(identity)
        is_missing = recorded.cause is EndCause.LOST
        return reported if reported and is_missing and reported.life == recorded.life else recorded


def _find_running_keeper(path: Path) -> kept.KeeperStartRecord | None:
    """Check whether an earlier reconciler left a supervisor process running for the node in `path`.
    Return the contents of its `start.json` if so, and otherwise None.

    If that process is still starting up, wait until it has recorded which command it runs.
    """
    start = kept.read_start_record(path)
    if start is None or not start.is_running():
        return None
    if (keeper := kept.connect_to_keeper(path, start)) is not None:
        keeper.close_connection_and_pidfd()
    return start if start.is_running() else None


def unkillable_processes_error(directory: str) -> ProviderError:
    """Build the error for a node whose processes have survived SIGKILL."""
    return ProviderError(
        f"some processes of the node could not be killed: {pids_of_node(directory)}"
    )
