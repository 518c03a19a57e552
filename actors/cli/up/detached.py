"""`up -d`: starts a reconciler in the background, and waits for its nodes."""

import sys
from collections.abc import Callable
from datetime import timedelta
from time import monotonic

from cluster_reconciler.actors.cli.arguments import ONCE_TIMEOUT, Options
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.cli.running.reporting import progress, reported, tell_result
from cluster_reconciler.actors.control.client import ANSWER_S, Run
from cluster_reconciler.actors.control.errors import NoAnswer, RequestRefused
from cluster_reconciler.actors.control.folder import RunFolder
from cluster_reconciler.actors.control.launch import Launch
from cluster_reconciler.actors.control.reports import RunStatus
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.faults import told
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.durations import DRAIN_TIMEOUT
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.boot import time_to_get_ready, time_to_verify


def once_timeout(shape: ClusterShape) -> timedelta:
    """The default limit of `--once` and `-d`: the slowest group gets its checks' time on top."""
    boots = (group.boot for group in shape.groups if group.count)
    checks = (time_to_verify(boot) + time_to_get_ready(boot) for boot in boots)
    return ONCE_TIMEOUT + max(checks, default=timedelta(0))


@reported
def up(options: Options, output: Output) -> int:
    """Returns 0 when all nodes run, 4 if they do not in time, and 2 if nothing was started."""
    if options.logs:
        raise RequestRefused("--logs with -d: expected one of the two; `logs -f` shows the output")
    loading = load(options.file, starts=True)
    for caution in loading.cautions:
        output.say(str(caution))
    if (loaded := loading.loaded) is None:
        raise RequestRefused("\n".join(told(loading.faults, sources=sys.stderr.isatty())))
    try:
        finish_down(run_identity.folder_of(loaded), output.say)
        folder = run_identity.folder_of(loaded)
    except ProviderError as error:
        raise RequestRefused(str(error)) from None
    was_up = folder.pid() is not None
    try:
        try:
            status = _started(folder, loaded, options, output)
        except NoAnswer:
            if not was_up or folder.pid() is not None:
                raise
            output.say("that reconciler has just ended, so a new one starts")
            status = _started(folder, loaded, options, output)
        code = tell_result(status, options, output)
    except KeyboardInterrupt:
        output.say("Ctrl-C ends only the wait; `status` shows the run, `down` ends it")
        raise
    if not options.quiet:
        output.say("`status` and `logs` show the run, `down` ends it")
    return code


def _started(folder: RunFolder, loaded: LoadedShape, options: Options, output: Output) -> RunStatus:
    news, began = Run(folder).news(), monotonic()
    if folder.pid() is not None or not _launched(folder, options):
        _tell_living(folder, loaded, options, output)
    limit = options.timeout and options.timeout - timedelta(seconds=monotonic() - began)
    run = Run(folder, progress(options, output))
    return run.wait_after(news, limit, once_timeout(loaded.shape))


def _launched(folder: RunFolder, options: Options) -> bool:
    """False: another terminal was faster.  Raises RequestRefused."""
    drain = None if options.drain_timeout is DRAIN_TIMEOUT else options.drain_timeout
    times = {"unattended": options.unattended, "drain-timeout": drain}
    files = {"trace": options.trace, "log": options.log_file}
    words = [f"--{key}={span.total_seconds()}" for key, span in times.items() if span is not None]
    words += [f"--{key}={path}" for key, path in files.items() if path]
    words += ["--watch"] * options.watch + ["-v"] * options.verbose
    try:
        launch = Launch([*words, "--", options.file])
    except OSError as failure:
        raise RequestRefused(f"the reconciler cannot be started: {failure}") from None
    if (error := launch.error(ANSWER_S)) and folder.pid() in {None, launch.pid}:
        raise RequestRefused(error)
    return not error


def _tell_living(folder: RunFolder, loaded: LoadedShape, options: Options, output: Output) -> None:
    run, record = Run(folder).status(details=False).run, folder.record()
    if run.pid is None:
        return
    if record is not None and run_identity.is_foreign(loaded, record):
        raise run_identity.foreign_run(record)
    where = "" if run.background else ", in a terminal"
    output.say(printable(f"run {run.name} is up already (process {run.pid}{where})"))
    if (
        record
        and (last := run_identity.stored_file(record))
        and not run_identity.is_same(last, loaded)
    ):
        file = printable(options.file)
        output.say(
            f"{file} differs from what runs, and is not used; `apply {file}` changes the run"
        )
    if options.watch or options.trace or options.log_file or options.unattended is not None:
        output.say("its options stay as they are until the reconciler is started again")


def finish_down(folder: RunFolder, say: Callable[[str], None]) -> None:
    """Let a `down` that was begun come to its end, so that none of its nodes is kept."""
    if folder.is_ending():
        say("`down` was begun for this run; it is finished first, then the run starts anew")
        report = Run(folder).down()
        if not report.drained and folder.pid() is None:
            # The file may have the correction that is needed to reach the machines.
            say(printable(f"{report.error}; this start takes over what is left"))
            (folder.path / "down").unlink(missing_ok=True)
