"""Starts the cluster of `up` with its folder, its store and its socket, and ends these."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.log import keep_log
from cluster_reconciler.actors.cli.up.detached import finish_down
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.folder import RunFolder
from cluster_reconciler.actors.control.launch import STARTED
from cluster_reconciler.actors.service.control_handler import Serving
from cluster_reconciler.actors.service.desired_shape import Wanted
from cluster_reconciler.actors.service.run_identity import folder_of
from cluster_reconciler.actors.service.start_cluster import start_cluster
from cluster_reconciler.actors.service.stored_run import StoredRun
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import LeaseState, ProviderError


class Hosting:
    """Used by the main thread.  Without `start`, the other methods do nothing."""

    def __init__(
        self, options: Options, warn: Callable[[str], None], down: Callable[[], None]
    ) -> None:
        """`down` is called, on any thread, when the run is to end."""
        self._options, self._warn, self._down = options, warn, down
        self._pipe = options.report_to
        if self._pipe is not None:
            os.set_inheritable(self._pipe, False)
        self._run: StoredRun | None = None
        self._serving: Serving | None = None
        self._has_started = self._finishes = False

    @property
    def is_ending(self) -> bool:
        """Whether `down` was asked for."""
        is_asked = self._serving is not None and self._serving.is_ending
        return is_asked or (self._run is not None and self._run.folder.is_ending())

    def start(self, loaded: LoadedShape | None) -> Wanted:
        """None: only end the run of `--finish`.  Raises RequestRefused, or as `start_cluster`."""
        options = self._options
        run = self._run = self._locked(loaded)
        if run is None:
            assert loaded is not None, "`--finish` needs its folder"
            alone = replace(loaded, unattended=None)  # Nobody could take the nodes over.
            return Wanted(start_cluster(alone, options.trace, options.drain_timeout), loaded)
        serving = self._serving = Serving(run, self._down, options.file if options.watch else None)
        self._finishes = loaded is None or run.folder.is_ending()
        if loaded is None or self._finishes:
            file = start = run.to_finish()
            serving.is_ending = True
            self._say("a new reconciler carries out `down`")
            self._down()
        elif options.once and run.record is not None and run.record.background:
            raise RequestRefused(
                "`up --once` would end the nodes that this run has in the background; "
                "keep them with `up -d`, or end them with `down`"
            )
        else:
            file, start = run.to_start(
                loaded, options.unattended, self._say, background=options.service
            )
        if options.service:
            keep_log(run.folder.log, options)
        try:
            serving.listen()
        except OSError as error:
            self._say(f"no socket can be made in {run.folder.path}: {error}; only `down` works")
        cluster = start_cluster(start, options.trace, options.drain_timeout, run.folder.store)
        self._has_started = True
        if cluster.found:
            self._say(str(cluster.found))
        for one in cluster.leftovers:
            if one.state is LeaseState.DEAD:
                serving.note(f"{one.identity.node} had ended: {one.detail or one.lease.lease_id}")
        return Wanted(cluster, file)

    def _locked(self, loaded: LoadedShape | None) -> StoredRun | None:
        options = self._options
        try:
            if loaded is None:
                assert options.finish is not None, "there is neither a file nor a folder"
                return StoredRun(RunFolder(options.finish), create=False)
            if not options.service:
                finish_down(folder_of(loaded), self._warn)
            return StoredRun(folder_of(loaded))
        except (OSError, ProviderError) as error:
            cause = f"the run cannot be stored: {error}"
            if options.service:
                raise RequestRefused(f"{cause}; set XDG_STATE_HOME to another folder") from None
            if not options.once:
                self._say(f"{cause}; other terminals do not see it")
            return None

    def _say(self, text: str) -> None:
        self._warn(printable(text))
        if self._serving is not None:
            self._serving.note(text)

    def begin(self, wanted: Wanted) -> None:
        """Begin to answer for the cluster."""
        if (run := self._run) is not None and self._serving is not None:
            with suppress(RuntimeError):  # There is no thread, which the caller finds out next.
                if not self._finishes:
                    cluster = wanted.cluster
                    wanted.changed = lambda: run.note_file(wanted.file, cluster.drain_timeout())
                    wanted.changed()
                self._serving.begin(wanted)
        self._report(STARTED)

    def refuse_changes(self) -> None:
        """The drain begins."""
        if self._serving is not None:
            self._serving.is_ending = True

    def leave(self, why: str | None) -> None:
        """Say that the nodes stay."""
        if self._serving is not None:
            self._serving.leave()
        self._say(f"the reconciler ends and leaves the nodes for the next one: {why}")

    def end(self, left: Sequence[object] | None, error: str | None) -> None:
        """`left`: what the drain has left.  None: there was no drain."""
        if self._serving is not None:
            self._serving.close()
        if self._run is not None and self._has_started:
            self._run.end(left, error)
        elif self._run is not None:
            self._run.abandon()
        self._report(error or "")

    def _report(self, text: str) -> None:
        """Tell `up -d` how the start went, if it still listens."""
        pipe, self._pipe = self._pipe, None
        if pipe is not None:
            with suppress(OSError), open(pipe, "wb") as file:
                file.write(text.encode(errors="replace"))
