"""The subcommand `origin`: shows which run, command and code produced a folder of outputs."""

import os
import shlex
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import msgspec

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.cli.origin_parts import ReadStep, SavedCode, saved_code, steps_read
from cluster_reconciler.actors.cli.output import Output
from cluster_reconciler.actors.control.api.jobs import short_path
from cluster_reconciler.actors.records.contents import ContentChecker
from cluster_reconciler.actors.records.details import origin_of
from cluster_reconciler.actors.records.holdings import Holding
from cluster_reconciler.actors.records.pins import pinned_lines
from cluster_reconciler.actors.records.reader import Records, read
from cluster_reconciler.actors.records.software import read_software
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


class _Result(msgspec.Struct, frozen=True):
    """Holds all that is known about a folder of outputs.  Without records, that is its label."""

    folder: str
    record: origins.Origin
    code: SavedCode
    changed: list[str] = []
    """What had changed since a checkpoint from which the job continued."""
    software: Software = msgspec.field(default_factory=Software)
    cost: float | None = None
    """The cost, if the job lists providers."""
    steps: list[ReadStep] | None = None


def origin(options: Options, output: Output) -> int:
    """Print which run, command and code produced each given output folder, or a path inside one.

    This works even if the run no longer exists.
    """

    @cache
    def records_in(*homes: str) -> Records:
        records = read(homes)
        records.checker = ContentChecker(waits=True)
        output.inform_escaped(*(fault for fault in records.faults if fault not in faults))
        faults.update(records.faults)
        return records

    if options.pins and (options.json or len(options.files) > 1):
        output.inform("--pins prints one file; name one folder, and leave out --json")
        return INVALID
    faults: set[str] = set()
    code = DONE
    gap = ""
    for path in options.files:
        found = (_recorded(folder, path, records_in, output) for folder in _folders_around(path))
        result = next(filter(None, found), None)
        if result is None:
            why = "has no record of its origin" if os.path.lexists(path) else "does not exist"
            output.inform_escaped(
                f"{path} {why}; name a node's folder as it was fetched: outputs/NODE"
            )
            code = INVALID
        elif options.pins:
            code = _print_pins(path, result.software, output)
        elif options.json:
            output.data(msgspec.json.encode(_as_json(result)).decode())
        else:
            lines = (printable(f"{label:<10} {text}") for label, text in _text(result) if text)
            output.data(gap + "\n".join(lines))
            gap = "\n"
    return code


def _folders_around(path: str) -> Iterator[str]:
    """Yield the folders that may be the result to which `path` belongs, the innermost first.

    A link belongs to the result that it points into, or else to the one that it lies in.
    """
    if not os.path.lexists(path):
        return
    if os.path.isdir(path):
        yield path
    above = (*Path(os.path.realpath(path)).parents, *Path(os.path.abspath(path)).parents)
    yield from (short_path(str(folder)) for folder in dict.fromkeys(above))


def _as_json(result: _Result) -> object:
    software = result.software
    named = msgspec.to_builtins(result.record) | {"folder": printable(result.folder)}
    del named["digest"]  # A copy of small outputs has none, but must show the same origin.
    named.pop("written", None)  # It serves only the next try.
    named |= result.code.fields()
    named["changed_since_checkpoint"] = result.changed
    named["python"] = software.python
    named["packages"] = software.packages if software.has_environment else None
    named["image_id"] = software.image_id or None
    if result.cost is not None:
        named["cost"] = result.cost
    named["read"] = msgspec.to_builtins(result.steps)
    return origins.as_text(named)


def _text(result: _Result) -> Iterator[tuple[str, str]]:
    yield "folder", result.folder
    yield from _facts(result.record)
    yield from result.code.facts()
    if result.steps is None:
        yield "read", "whether it got results of other jobs is not recorded"
    for step in result.steps or ():
        yield from step.facts()
    if result.changed:
        yield "continued", f"from a checkpoint that differs in: {', '.join(result.changed)}"
    if result.cost is not None:
        yield "cost", f"about {dollars(result.cost)}, for all its rented machines"
    yield from _software_facts(result.software)


def _print_pins(folder: str, software: Software, output: Output) -> int:
    if not software.has_environment:
        cause = f"no packages are recorded for {folder}"
        advice = "a job records them if it has `requirements` or `install`, and adds none itself"
        output.inform_escaped(f"{cause}; {advice}")
        return INVALID
    output.data("\n".join(map(printable, pinned_lines(software))))
    return DONE


def _recorded(
    named: str, asked: str, records_in: Callable[..., Records], output: Output
) -> _Result | None:
    """Look up the folder `named` in the records of its parent folders, which `records_in` reads.

    Warn if its files have changed, or if the path `asked` was not among them.  If no record
    matches, the folder's label is the origin.  Return None if it has none either.
    """
    folder = os.path.realpath(named)
    label = origins.read(folder)
    for home in map(str, Path(folder).parents[:3]):  # The deepest is `checkpoints/NODE/TIME-ID`.
        records = records_in(home)
        if held := records.holding_in(folder):
            job = held.job
            if held.condition in {"partial", "edited", "gone"}:
                change = "edited" if held.condition == "edited" else "removed"
                output.inform_escaped(f"warning: files in {folder} were {change} after this fetch")
            if _was_added(asked, held):
                output.inform_escaped(f"warning: {asked} is not among the recorded files")
            start = next(start for start in records.starts if job.id in start.jobs)
            software = read_software([home], job.software) if _is_of_last_try(held) else None
            if job.software and _is_of_last_try(held) and not software:
                file = f"{home}/{origins.SOFTWARE}/{job.software}.json"
                output.inform_escaped(f"the software is unknown: {file} is missing or damaged")
            has_list = any(g.has_had_list for g in start.record.groups if g.name == job.group)
            record = label if label and not held.is_mislabelled else origin_of(job, start)
            code = saved_code(job, home)
            if record.commit != code.commit:  # The label is that of an earlier try.
                code = SavedCode(record.commit)
            return _Result(
                named,
                record,
                code,
                _changed_since_checkpoint(job.made_from),
                software or Software(),
                job.cost if has_list else None,
                steps_read(job, start, records_in, home) if _is_of_last_try(held) else None,
            )
    if label is None:
        return None
    return _Result(named, label, SavedCode(label.commit))


def _was_added(path: str, held: Holding) -> bool:
    """Return whether the record lists all files of the folder, and the file `path` is not one."""
    job = held.job
    if job.file_count or not job.listed or held.folder.endswith(f"/{job.checkpoint}"):
        return False
    if os.path.islink(path) or not os.path.isfile(path):
        return False
    inner = os.path.relpath(os.path.realpath(path), os.path.realpath(held.folder))
    return all(file.path != inner for file in job.listed)


def _is_of_last_try(held: Holding) -> bool:
    """Return whether the recorded try has made these files.  It may only have started from them."""
    job = held.job
    is_copy = bool(job.checkpoint) and held.folder.endswith(f"/{job.checkpoint}")
    if job.outcome == "succeeded" and not is_copy:
        return True
    made_at = job.checkpoint_at if is_copy else job.fetched_at
    return bool(made_at and job.began_at and made_at >= job.began_at)


def _software_facts(software: Software) -> Iterator[tuple[str, str]]:
    yield "image id", software.image_id
    yield "python", software.python or ""
    own = [name for name in software.requested if name in software.packages]
    yield from (("package", f"{name} {software.packages[name]}") for name in own)
    if len(software.packages) > len(own):
        yield "packages", f"{len(software.packages)} in all; --pins lists them"


def _changed_since_checkpoint(made: MadeFrom) -> list[str]:
    """Name the parts in which a job is known to differ from the tries whose work it continued."""
    changes = changes_since_checkpoint(made)
    return sorted({c.name if type(c) is SettingChanged else _PARTS[type(c)] for c in changes})


def _facts(record: origins.Origin) -> Iterator[tuple[str, str]]:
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
