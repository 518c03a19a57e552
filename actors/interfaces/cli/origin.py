"""The subcommand `origin`: shows which run, command and code produced a folder of outputs."""

import os
import shlex
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path

import msgspec

from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.interfaces.cli.origin_parts import (
    SavedCommitAndPatches,
    UpstreamStepResults,
    read_saved_code,
    upstream_results_by_step,
)
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.reports.acceptances import AcceptanceView
from cluster_reconciler.actors.results.records.contents import OutputFilesChecker
from cluster_reconciler.actors.results.records.details import rebuild_outputs_origin
from cluster_reconciler.actors.results.records.finder import records_beside
from cluster_reconciler.actors.results.records.holdings import FolderMatch
from cluster_reconciler.actors.results.records.pins import pinned_requirement_lines
from cluster_reconciler.actors.results.records.reader import Records
from cluster_reconciler.actors.results.records.software import read_package_versions
from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd
from cluster_reconciler.actors.runs.control.run_dir.recorded import RecordedSource
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors import origins
from cluster_reconciler.messages.freshness import changes_since_checkpoint
from cluster_reconciler.messages.lives import Software
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.records import MadeFrom
from cluster_reconciler.messages.verdicts import (
    AfterStep,
    CodeChanged,
    CommandChanged,
    EnvFileChanged,
    InputChanged,
    OutputAdded,
    SettingChanged,
)

_PARTS: dict[type, str] = {
    AfterStep: "after",
    CodeChanged: "code",
    CommandChanged: "command",
    EnvFileChanged: "env_file",
    InputChanged: "inputs",
    OutputAdded: "outputs",
}


class _OutputsOrigin(msgspec.Struct, frozen=True):
    """What is known about how a folder of outputs was produced: its run, code and packages."""

    folder: str
    record: origins.Origin
    code: SavedCommitAndPatches
    changed: list[str] = []
    """What had changed since a checkpoint from which the job continued."""
    software: Software = msgspec.field(default_factory=Software)
    cost: float | None = None
    """The cost, if the job lists providers."""
    steps: list[UpstreamStepResults] | None = None
    accepted: list[AcceptanceView] = []


def origin(options: Options, output: Output) -> int:
    """Print which run, command and code produced each given output folder, or a path inside one.

    This works even if the run no longer exists.
    """

    @cache
    def cached_records(home: str, start: str = "") -> Records:
        """Read the records in the folder `home`, or in all folders of the run of a `start` there.

        Print each new read error.
        """
        if start:
            known = cached_records(home)
            listed = next(each for each in known.starts if each.record.id == start)
            records, _ = RecordedSource(known, listed, is_found=False).found()
        else:
            records = records_beside(home)
        records.checker = OutputFilesChecker(waits=True)
        output.inform_escaped(*(fault for fault in records.faults if fault not in faults))
        faults.update(records.faults)
        return records

    if options.pins and (options.json or len(options.files) > 1):
        output.inform(
            "--pins prints the packages of a single result; name one folder, and leave out --json"
        )
        return INVALID
    faults: set[str] = set()
    code = DONE
    gap = ""
    for path in options.files:
        found = (
            _find_outputs_origin(folder, path, cached_records, output)
            for folder in _enclosing_folders(path)
        )
        result = next(filter(None, found), None)
        if result is None:
            why = "has no record of its origin" if os.path.lexists(path) else "does not exist"
            output.inform_escaped(
                f"{path} {why}; name a node's folder as it was fetched: outputs/NODE"
            )
            code = INVALID
        elif options.pins:
            code = _print_pinned_packages(path, result.software, output)
        elif options.json:
            output.data(msgspec.json.encode(_origin_as_json(result)).decode())
        else:
            lines = (
                printable(f"{label:<10} {text}")
                for label, text in _origin_report_lines(result)
                if text
            )
            output.data(gap + "\n".join(lines))
            gap = "\n"
    return code


def _enclosing_folders(path: str) -> Iterator[str]:
    """Yield the folders that could be the job's outputs folder holding `path`, innermost first.

    For a symbolic link, the parents of its target come before its own parents.
    """
    if not os.path.lexists(path):
        return
    if os.path.isdir(path):
        yield path
    above = (*Path(os.path.realpath(path)).parents, *Path(os.path.abspath(path)).parents)
    yield from (relative_if_under_cwd(str(folder)) for folder in dict.fromkeys(above))


def _origin_as_json(result: _OutputsOrigin) -> object:
    """Return the data in which `origin --json` says how a folder of outputs was produced."""
    software = result.software
    named = msgspec.to_builtins(result.record) | {"folder": printable(result.folder)}
    # Omit the digest, so that an outputs folder and a copy of it give the same JSON.  The digest is
    # not always known for a copy.
    del named["digest"]
    # Omit the internal field `written`.  It lists the outputs that the job has written so far, and
    # is used only for retries.
    named.pop("written", None)
    named |= result.code.json_fields()
    named["changed_since_checkpoint"] = result.changed
    named["accepted"] = msgspec.to_builtins(result.accepted)
    named["python"] = software.python
    named["packages"] = software.packages if software.has_python_environment else None
    named["image_id"] = software.image_id or None
    if result.cost is not None:
        named["cost"] = result.cost
    named["read"] = msgspec.to_builtins(result.steps)
    return origins.escape_non_utf8(named)


def _origin_report_lines(result: _OutputsOrigin) -> Iterator[tuple[str, str]]:
    """Yield all the (label, value) pairs that `origin` prints for one folder of outputs."""
    yield "folder", result.folder
    yield from _origin_record_lines(result.record)
    yield from result.code.restore_instruction_lines()
    if result.steps is None:
        yield "read", "whether the job got results of other jobs is not recorded"
    for step in result.steps or ():
        yield from step.labelled_lines()
    if result.changed:
        yield "continued", f"from a checkpoint that differs in: {', '.join(result.changed)}"
    for acceptance in result.accepted:
        at = f"{acceptance.at.astimezone():%Y-%m-%d %H:%M:%S}"
        yield "accepted", f"{at}: these edits (code {acceptance.code}) were declared harmless"
        yield from (("", line) for line in acceptance.file_lines())
    if result.cost is not None:
        yield "cost", f"about {dollars(result.cost)}, for all its rented machines"
    yield from _image_and_package_lines(result.software)


def _print_pinned_packages(folder: str, software: Software, output: Output) -> int:
    """Print the package versions that a job used, for `origin --pins`.  Return the exit code."""
    if not software.has_python_environment:
        cause = f"no packages are recorded for {folder}"
        advice = "a job records them if it has `requirements` or `install`, and adds none itself"
        output.inform_escaped(f"{cause}; {advice}")
        return INVALID
    output.data("\n".join(map(printable, pinned_requirement_lines(software))))
    return DONE


def _find_outputs_origin(
    named: str, asked: str, records_in: Callable[..., Records], output: Output
) -> _OutputsOrigin | None:
    """Return how the outputs in the folder `named` were produced, or None if that is unknown.

    Search the job records in the parent folders, which `records_in` reads.  If none matches, use
    the origin that is stored with the folder itself.  Warn if the folder's files have changed, or
    if the path `asked` is not among the recorded files.
    """
    folder = os.path.realpath(named)
    label = origins.read(folder)
    # Search the three nearest parent folders for job records.  A result lies at most three levels
    # below the outputs folder, as in `checkpoints/NODE/TIME-ID`.
    for home in map(str, Path(folder).parents[:3]):
        records = records_in(home)
        if held := records.find_job_of_folder(folder):
            job = held.job
            if held.condition in {"partial", "edited", "gone"}:
                change = "edited" if held.condition == "edited" else "removed"
                output.inform_escaped(f"warning: files in {folder} were {change} after this fetch")
            if _is_unrecorded_file(asked, held):
                output.inform_escaped(f"warning: {asked} is not among the recorded files")
            start = next(start for start in records.starts if job.id in start.jobs)
            software = (
                read_package_versions([home], job.software) if _is_from_last_try(held) else None
            )
            if job.software and _is_from_last_try(held) and not software:
                file = f"{home}/{origins.SOFTWARE}/{job.software}.json"
                output.inform_escaped(f"the software is unknown: {file} is missing or damaged")
            has_list = any(g.has_had_list for g in start.record.groups if g.name == job.group)
            record = (
                label if label and not held.is_mislabelled else rebuild_outputs_origin(job, start)
            )
            code = read_saved_code(job, home)
            # Leave out the saved patches if they belong to a different commit than the outputs.
            # That happens when the outputs were fetched from an earlier try of the job.
            if record.commit != code.commit:
                code = SavedCommitAndPatches(record.commit)
            return _OutputsOrigin(
                named,
                record,
                code,
                _changed_since_checkpoint(job.made_from),
                software or Software(),
                job.cost if has_list else None,
                upstream_results_by_step(job, start, partial(records_in, home, start.record.id))
                if _is_from_last_try(held)
                else None,
                [*map(AcceptanceView.of, job.made_from.accepted)],
            )
    if label is None:
        return None
    return _OutputsOrigin(named, label, SavedCommitAndPatches(label.commit))


def _is_unrecorded_file(path: str, held: FolderMatch) -> bool:
    """Return whether the file `path` is missing from the job record's list of output files.

    Return False if that list is incomplete.
    """
    job = held.job
    if job.file_count or not job.listed or held.folder.endswith(f"/{job.checkpoint}"):
        return False
    if os.path.islink(path) or not os.path.isfile(path):
        return False
    inner = os.path.relpath(os.path.realpath(path), os.path.realpath(held.folder))
    return all(file.path != inner for file in job.listed)


def _is_from_last_try(held: FolderMatch) -> bool:
    """Return whether the job's last try, rather than an earlier try, wrote the folder's files."""
    job = held.job
    is_copy = bool(job.checkpoint) and held.folder.endswith(f"/{job.checkpoint}")
    if job.outcome == "succeeded" and not is_copy:
        return True
    made_at = job.checkpoint_at if is_copy else job.fetched_at
    return bool(made_at and job.began_at and made_at >= job.began_at)


def _image_and_package_lines(software: Software) -> Iterator[tuple[str, str]]:
    """Yield (label, value) pairs for a job's container image, Python version and packages."""
    yield "image id", software.image_id
    yield "python", software.python or ""
    own = [name for name in software.requested if name in software.packages]
    yield from (("package", f"{name} {software.packages[name]}") for name in own)
    if len(software.packages) > len(own):
        yield "packages", f"{len(software.packages)} in all; --pins lists them"


def _changed_since_checkpoint(made: MadeFrom) -> list[str]:
    """Return the names of what changed, such as the code, since the job's checkpoint was saved."""
    changes = changes_since_checkpoint(made)
    return sorted({c.name if type(c) is SettingChanged else _PARTS[type(c)] for c in changes})


def _origin_record_lines(record: origins.Origin) -> Iterator[tuple[str, str]]:
    """Yield (label, value) pairs on the run, node, command and code that produced some outputs."""
    yield "run", record.run
    yield "file", record.file
    yield "node", f"{record.node} of {record.count}, on {record.provider}"
    yield "values", row_text(record.values)
    for name, at in (("began", record.began_at), ("fetched", record.fetched_at)):
        yield name, f"{at.astimezone():%Y-%m-%d %H:%M:%S}" if at else ""
    yield "exit code", "" if record.exit_code is None else str(record.exit_code)
    yield "image", record.image
    yield "setup", record.setup
    yield "command", f"{record.command} {shlex.join(record.args)}".strip()
    yield from (("env", f"{name}={value}") for name, value in record.env.items())
    yield from (("env file", path) for path in record.env_file)
    yield from (("input", f"{name}={path}") for name, path in record.inputs.items())
    yield "source", record.source
    yield "code", record.code
    if commit := record.commit:
        yield "commit", commit.id + (", with uncommitted changes" if commit.is_dirty else "")
