"""Starts, reattaches to and ends the background run in which an executor's calls are jobs."""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control import PROJECT_FILE
from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import Quote, RunStatus
from cluster_reconciler.actors.control.api.wording import ARGUMENTS, FLAGS
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.client.teardown import way_out
from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.functions.call_folder import CallFolder
from cluster_reconciler.actors.functions.calls import group_keys
from cluster_reconciler.actors.functions.python_name import local_python
from cluster_reconciler.actors.functions.reuse import NOT_DONE
from cluster_reconciler.actors.functions.surroundings import ScriptSurroundings
from cluster_reconciler.actors.records.homes import homes_for
from cluster_reconciler.actors.records.reader import read
from cluster_reconciler.actors.reports.staleness import reasons_text
from cluster_reconciler.actors.resume.progress import history_of, progress_of, with_recorded_rows
from cluster_reconciler.actors.service.project_provider import from_project
from cluster_reconciler.actors.service.run_identity import stored_file
from cluster_reconciler.actors.shapes.schema.group_keys import OUTPUTS_TO
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.background import up
from cluster_reconciler.actors.start.detached import launch_in
from cluster_reconciler.actors.start.last_run import StartRequest
from cluster_reconciler.actors.start.loop import Actions, follow_table
from cluster_reconciler.actors.start.program_run import inform, mode_of
from cluster_reconciler.actors.start.table import StartStep, Way
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.start_mode import Mode

OWN_KINDS = frozenset({"process", "docker", "ssh", "slurm", "kubernetes"})
"""The kinds whose machines are not rented.  A plug-in's machines may be."""


class CallRunSettings(Struct, frozen=True, kw_only=True):
    """The arguments of `ClusterExecutor` that describe its run."""

    name: str
    provider: str | Mapping[str, object] | None
    python: str | None
    budget: object
    accept_price: bool | Callable[[Quote], bool]
    resume: bool | Literal["stale"]
    keys: dict[str, Any]


class CallRun:
    """An executor's run, whose one group has the run's name.  Its methods raise ControlError."""

    def __init__(self, settings: CallRunSettings) -> None:
        """Start the run, or with `resume` attach to the run that an earlier script has left."""
        self.name, self._settings = settings.name, settings
        self._provider, table = _provider_of(settings.provider)
        kind = str(table.get("kind") or self._provider)
        self.mode = mode_of(settings.resume)
        self.is_rented = kind not in OWN_KINDS
        self.copy = os.fspath(settings.keys.get("copy") or table.get("copy") or "")
        self.surroundings: ScriptSurroundings | None = None
        """What the calls' reads are compared with.  A rented machine is told nothing of it."""
        if not self.is_rented:
            self.surroundings = ScriptSurroundings(
                {**table, **settings.keys}, is_local=kind == "process"
            )
        self.files = CallFolder(self.name, Path.cwd())
        self._is_new = False
        try:
            shape = self._shape(kind, table)
            if folder := self.files.run():
                self._meet_earlier_run(folder)
            self._is_new = self.files.run() is None
            self.run = self._open(shape)
            status = self.run.status(details=False)
            self.folder, self._file = RunFolder(Path(status.run.folder)), status.run.file
            self.found = jobs_of(status)
            """The calls of earlier scripts that were in the run at the start."""
            record = self.folder.record()
            self._loaded = stored_file(record) if record and settings.resume else None
            self._history = history_of(self._loaded) if self._loaded else None
            self.outdated = self._outdated()
            """These nodes hold earlier calls whose results are stale, as after an edited input."""
            self.rented_calls = set[str | None]()
            if settings.resume:
                self.rented_calls = rented_calls(self.name, self._provider, status)
        except BaseException:
            self.abandon()
            raise

    def abandon(self) -> None:
        """Undo a failed or interrupted start.  The run of an earlier script goes on."""
        try:
            if self._is_new and (folder := self.files.run()):
                folder.mark_ending()
                with suppress(ControlError):  # The first error is the one to raise.
                    Run(folder).down()
        finally:
            self.files.release()

    def _outdated(self) -> set[str]:
        """Judge the successes that are in the run by the same rule as those of an ended run."""
        done = [job for job in self.found if job.result == "succeeded"]
        if not (done and (loaded := self._loaded)):
            return set()
        rows = {NodeGroupId(self.name): tuple(job.values for job in done)}
        shape = loaded.shape.with_added_rows(rows)
        progress = progress_of(replace(loaded, shape=shape), history=self._history)
        again = (progress.records.get(task) for task in progress.to_run(Mode.RESUME))
        calls = {job.values["call"] for job in again if job and job.outcome == "succeeded"}
        return {job.node for job in done if job.values["call"] in calls}

    @cached_property
    def earlier_calls(self) -> set[str]:
        """Return the ids of the calls that earlier starts have recorded."""
        starts = self._history.starts if self._history else ()
        return {job.values.get("call", "") for start in starts for job in start.jobs.values()}

    def why_again(self, call: str) -> str:
        """Return why one of the `earlier_calls` cannot be kept."""
        return self._reasons_by_call.get(call) or NOT_DONE

    @cached_property
    def _reasons_by_call(self) -> dict[str, str]:
        if not (self._loaded and self._history):
            return {}
        shape = with_recorded_rows(self._loaded.shape, self._history)
        progress = progress_of(replace(self._loaded, shape=shape), history=self._history)
        return {
            job.values["call"]: reasons_text(progress.reasons(task, {}))
            for task, job in progress.records.items()
            if task in progress.assessment.verdicts
        }

    def _shape(self, kind: str, table: Mapping[str, object]) -> dict[str, Any]:
        """Return the keys of the run's shape.  `up` adds a provider that they lack."""
        shape: dict[str, Any] = {"groups": {self.name: self._group(kind, table)}}
        if self._settings.budget is not None:
            shape["budget"] = self._settings.budget
        is_given = isinstance(self._settings.provider, Mapping)
        if is_given:
            shape["providers"] = {self._provider: table}
        if kind == "slurm" and table.get("reconciler") == "job":
            cause = 'reconciler = "job" does not apply to calls, since the script submits them'
            inform(f"{cause}; keep the script alive, for example in tmux")
            own = {key: value for key, value in table.items() if not key.startswith("reconciler")}
            of_project = {} if is_given else _of_project(self._provider)
            shape = of_project | shape | {"providers": {self._provider: own}}
        return shape

    def _group(self, kind: str, table: Mapping[str, object]) -> dict[str, Any]:
        given = self._settings.keys
        if given.get("restart") == "always":
            raise ValueError('restart: a call ends, so choose "on-failure" or "never"')
        defaults: dict[str, object] = {"restart": "on-failure"}
        if kind in {"process", "docker"}:
            defaults["parallel"] = os.cpu_count() or 1
        elif self.is_rented:
            defaults |= {"parallel": 1, "reuse": True}
        elif "parallel" in given and (given.get("setup") or table.get("setup")):
            defaults["reuse"] = True
        keys = group_keys(str(self.files.path), self._python(kind, table), given)
        return defaults | keys | {"open_matrix": True}

    def _python(self, kind: str, table: Mapping[str, object]) -> str:
        """Return the shell's command for Python on a node."""
        if self._settings.python:
            return self._settings.python
        keys = {**table, **self._settings.keys}
        if kind != "process" or keys.get("requirements"):
            return "python3"  # That of the requirements comes first on the PATH.
        home = full_path(PROJECT_FILE, str(keys.get("outputs_to") or OUTPUTS_TO))
        return local_python(self.name, home)

    def _meet_earlier_run(self, folder: RunFolder) -> None:
        """Take the steps of the table of starts that come before `up`."""
        # The shape file is not written yet, and these rows need only the name.
        named = LoadedShape(
            (),
            name=self.name,
            file="",
            shape=ClusterShape(groups=()),
            run_id_line=None,
            is_short=False,
        )
        request = StartRequest(
            way=Way.EXECUTOR, mode=self.mode, loaded=named, inform=inform, wording=ARGUMENTS
        )
        actions: Actions[bool] = {
            StartStep.END: lambda _: _take_down(Run(folder), folder),
            StartStep.GO_ON_AS_FUNCTION: lambda _: True,
        }
        follow_table(request, lambda: folder, actions)

    def _open(self, shape: Mapping[str, object], *, may_repeat: bool = True) -> Run:
        is_up = self.files.run() is not None
        run = up(
            shape,
            name=self.name,
            provider=self._provider,
            # In a run that is up, each stale call is restarted when it is submitted.
            resume=bool(self._settings.resume) if is_up else self._settings.resume,
            accept_price=self._settings.accept_price,
            apply=is_up,
            restart=False,
            wait=False,
        )
        try:
            run.add_rows(self.name, [])
        except RequestRefused:  # The run of an earlier script has just ended.
            if not may_repeat:
                raise
            run.down()
            return self._open(shape, may_repeat=False)
        return run

    def take_over(self) -> None:
        """Replace the run's dead reconciler.  The user has accepted the price at the start."""
        resume = [FLAGS[Mode.RESUME]] if self._settings.resume else []
        arguments = [*resume, f"--provider={self._provider}", "--", self._file]
        launch_in(self.folder, arguments, lambda _: None)

    def end(self) -> None:
        """Stop the remaining calls, and wait until their machines are gone."""
        _take_down(self.run, self.folder)


def rented_calls(name: str, provider: str, status: RunStatus) -> set[str | None]:
    """Return the ids of the calls whose recorded results may come from rented machines.

    `provider` names the present provider, whose kind the caller checks.
    """
    homes = homes_for({g.group: g.outputs_to or "" for g in status.groups}, os.getcwd())
    own = {*OWN_KINDS, provider}
    return {
        job.values.get("call")
        for start in read(homes.values()).starts
        for job in start.jobs.values()
        if (job.group, job.outcome) == (name, "succeeded")
        if job.cost or job.provider not in own
    }


def _provider_of(given: object) -> tuple[str, Mapping[str, Any]]:
    """Return the provider's name and its table, which may come from the project's shape file."""
    if given is None:
        return DEFAULT, {}
    if isinstance(given, str):
        table = _of_project(given).get("providers", {})
        return given, table[given] if isinstance(table.get(given), dict) else {}
    if isinstance(given, Sequence):
        raise TypeError(
            "provider: calls run on one provider, so name one; to use several at once, "
            "run a script as a job, with Group(..., matrix=..., provider=[...]) or a shape file"
        )
    if not (isinstance(given, Mapping) and given.get("kind")):
        example = '{"kind": "ssh", "hosts": ["gpu1"]}'
        raise TypeError(f"provider: expected a name, or a table with a kind, such as {example}")
    kind = str(given["kind"])
    return (kind if kind.isidentifier() else "plug-in"), given


def _of_project(provider: str) -> dict[str, Any]:
    return from_project(provider, has_controller=False, base=Path.cwd())


def _take_down(run: Run, folder: RunFolder) -> None:
    report = run.down()
    if not report.drained:
        lines = report.error or "machines are left", *(f"  {left}" for left in report.left)
        raise ControlError("\n".join([*lines, way_out(folder)]))
