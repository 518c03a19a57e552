"""The subcommand `origin`: shows which run, command and code produced a folder of outputs."""

import os
import shlex
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import msgspec

from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import DONE, INVALID
from cluster_reconciler.actors.cli.output import Output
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


def origin(options: Options, output: Output) -> int:
    """Print which run, command and code produced each given output folder.

    This works even if the run no longer exists.
    """

    @cache
    def records_in(home: str) -> Records:
        records = read([home])
        records.checker = ContentChecker(waits=True)
        output.inform_escaped(*records.faults)
        return records

    if options.pins and (options.json or len(options.files) > 1):
        output.inform("--pins prints one file; name one folder, and leave out --json")
        return INVALID
    code, gap = DONE, ""
    for folder in options.files:
        real = os.path.realpath(folder)
        record, patch, changed, software, cost = _recorded(real, records_in, output)
        if record is None:
            why = "has no record of its origin" if os.path.isdir(folder) else "is no folder"
            output.inform_escaped(
                f"{folder} {why}; name a node's folder as it was fetched: outputs/NODE"
            )
            code = INVALID
        elif options.pins:
            code = _print_pins(folder, software, output)
        elif options.json:
            named = msgspec.to_builtins(record) | {"folder": printable(folder)}
            del named["digest"]  # A copy of small outputs has none, but must show the same origin.
            named.pop("written", None)  # It serves only the next try.
            named["patch"] = printable(patch) or None
            named["changed_since_checkpoint"] = changed
            named["python"] = software.python
            named["packages"] = software.packages if software.has_environment else None
            named["image_id"] = software.image_id or None
            if cost is not None:
                named["cost"] = cost
            output.data(msgspec.json.encode(named).decode())
        else:
            facts = [("folder", folder), *_facts(record), ("patch", patch)]
            if changed:
                facts.append(
                    ("continued", f"from a checkpoint that differs in: {', '.join(changed)}")
                )
            if cost is not None:
                facts.append(("cost", f"about {dollars(cost)}, for all its rented machines"))
            facts += _software_facts(software)
            output.data(gap + "\n".join(printable(f"{k:<10} {text}") for k, text in facts if text))
            gap = "\n"
    return code


def _print_pins(folder: str, software: Software, output: Output) -> int:
    if not software.has_environment:
        cause = f"no packages are recorded for {folder}"
        advice = "a job records them if it has `requirements` or `install`, and adds none itself"
        output.inform_escaped(f"{cause}; {advice}")
        return INVALID
    output.data("\n".join(map(printable, pinned_lines(software))))
    return DONE


def _recorded(
    folder: str, records_in: Callable[[str], Records], output: Output
) -> tuple[origins.Origin | None, str, list[str], Software, float | None]:
    """Look up an outputs folder in the records of its parent folders, which `records_in` reads.

    Return the folder's origin, the path of the patch with its job's uncommitted changes, what had
    changed since a checkpoint from which the job continued, the software as far as it is known, and
    the cost of a job that lists providers.

    Warn if its files have changed.  If no record matches, the folder's label is the origin.
    """
    label = origins.read(folder)
    for home in Path(folder).parents[:3]:  # The deepest is `checkpoints/NODE/TIME-ID`.
        records = records_in(str(home))
        if held := records.holding_in(folder):
            job = held.job
            if held.condition in {"partial", "edited", "gone"}:
                change = "edited" if held.condition == "edited" else "removed"
                output.inform_escaped(f"warning: files in {folder} were {change} after this fetch")
            start = next(start for start in records.starts if job.id in start.jobs)
            found = label if label and not held.is_mislabelled else origin_of(job, start)
            patch = job.patch and f"{home}/{origins.RESULTS}/{job.patch}"
            software = read_software([str(home)], job.software) if _is_of_last_try(held) else None
            if job.software and _is_of_last_try(held) and not software:
                file = f"{home}/{origins.SOFTWARE}/{job.software}.json"
                output.inform_escaped(f"the software is unknown: {file} is missing or damaged")
            has_list = any(g.has_had_list for g in start.record.groups if g.name == job.group)
            changed = _changed_since_checkpoint(job.made_from)
            return found, patch, changed, software or Software(), job.cost if has_list else None
    return label, "", [], Software(), None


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
