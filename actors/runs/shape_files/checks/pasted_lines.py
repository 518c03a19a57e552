"""Detects lines of a launch script that stop working when they are pasted into `command`.

Only the command line is examined, not the scripts that it runs.
"""

import os
import re
import shlex
from collections.abc import Iterator

from cluster_reconciler.actors.runs.shape_files.checks.matrix_command import (
    LINE_MAX,
    is_optional,
    script_sets_variable,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.checks.variables import declared_variables
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.providers.gpus.key import parse_gpu_model_and_count
from cluster_reconciler.executors.support.shell_code import BEGIN, unwrap_sh_c_script

_NO_CODE = r"""(?s)\\.|'[^']*+'|"(?>(?:\\.|[^"\\])*)"|(?<!\S)#[^\n]*|(?<!<)<<(?!<).*"""
"""Matches quoted text, comments, and everything after `<<`."""
_ARRAY, _DEVICES = "SLURM_ARRAY_", "CUDA_VISIBLE_DEVICES"
_ARRAY_USE = rf"(?:\$\{{?|\(\((?:(?!\)\)).)*?\b|\$\{{\w+\[)({_ARRAY}[A-Z_]+)\b"
"""Matches a variable of a Slurm array, also in arithmetic or a subscript, where it needs no `$`."""
_INSTEAD = {
    "SLURM_ARRAY_TASK_ID": "write $CLUSTER_RECONCILER_INDEX, which counts the nodes from 0",
    "SLURM_ARRAY_TASK_COUNT": "write $CLUSTER_RECONCILER_COUNT",
}
_GPUS_OF_A_FULL_HOST = 8
"""A node with so many GPUs hardly ever shares its host."""
_SETS_DEVICES = (
    rf"{BEGIN}(?:(?:export|exec|env|nohup|time|\w+=[^\s;&|]*+)[ \t]++)*"
    rf"{_DEVICES}=(\d{{1,3}}(?:,\d{{1,3}})*)(?![^\s;&|)])"
)


def check_pasted_lines(document: Document, checked: CheckedFile, path: Path) -> None:
    """Add hazards for a command that reads a Slurm array's variables, or picks its own GPUs."""
    group = checked.groups[path]
    command = group.command_line
    line = f"{command} {shlex.join(group.short.get('args', group.boot.args))}"
    if document.faults or len(line) > LINE_MAX or not (_ARRAY in line or _DEVICES in line):
        return
    script, _ = unwrap_sh_c_script(line) or (line, "")
    script = script.replace("\\\n", " ")
    key_path = (*path, *group.command_key)
    for text, is_certain in _array_findings(document, group, script):
        document.add_hazard_if(is_certain, key_path, HazardName.WRONG_VALUE, text)
    for text, is_certain in _gpu_findings(checked, group, script):
        document.add_hazard_if(is_certain, key_path, HazardName.SHARED_RESOURCE, text)


def _array_findings(
    document: Document, group: GroupTable, script: str
) -> Iterator[tuple[str, bool]]:
    """Describe each variable of a Slurm array that the script needs and does not get, and say
    whether that surely matters.
    """
    # Keep the text in double quotes, because the shell expands variables there.
    code = re.sub(_NO_CODE, lambda match: match[0] if match[0][0] == '"' else "_", script)
    if group.open_matrix or re.search(r"\bsbatch\s", code):
        return
    known = {*declared_variables(document.file, group), *os.environ}.union(*group.matrix)
    are_alike = group.count > 1 and not (
        group.matrix or group.lifecycle_setting("together") or "CLUSTER_RECONCILER_" in script
    )
    for name in dict.fromkeys(re.findall(_ARRAY_USE, re.sub(r"\\.", "_", code))):
        # Accept a default or a test for the variable, unless all tasks then do the same work.
        if is_optional(code, name) and not (are_alike and name == "SLURM_ARRAY_TASK_ID"):
            continue
        # Arithmetic that begins with the variable only reads it.
        if name not in known and not script_sets_variable(script.replace("((", " "), name):
            remedy = _INSTEAD.get(name, "remove it, or set it in env")
            text = f"${name} is not set, because nodes never run as a Slurm array; {remedy}"
            # The array's id is the same in all tasks, so it is usually only a label.
            yield text, name != "SLURM_ARRAY_JOB_ID"


def _gpu_findings(
    checked: CheckedFile, group: GroupTable, script: str
) -> Iterator[tuple[str, bool]]:
    """Describe a choice of GPUs that defeats the group's `gpu`, and say whether it surely harms."""
    kind, settings = checked.kind_of(group), checked.providers[group.provider].settings
    # Keep quoted numbers, as in `CUDA_VISIBLE_DEVICES="0,1"`.
    code = re.sub(
        _NO_CODE, lambda m: m[0][1:-1] if re.fullmatch(r".[\d,]+.", m[0]) else "_", script
    )
    # Follow a variable that is set directly before, as in `d=0; export CUDA_VISIBLE_DEVICES=$d`.
    code = re.sub(rf"(?m)^(\w+)=([\d,]+)[;\n][\s_]*((?:export )?{_DEVICES}=)\$\1\b", r"\3\2", code)
    choices = re.findall(_SETS_DEVICES, code)
    gpu = parse_gpu_model_and_count(str(group.option("gpu", settings) or ""))
    # A rented machine belongs to one node, and may have more GPUs than `gpu` asks for.
    if not (choices and gpu and kind.is_free):
        return
    numbers = [{*map(int, choice.split(","))} for choice in choices]
    highest = max(map(max, numbers))
    if kind.is_local or kind.has_hosts:
        shares_host = group.at_once > 1 and (kind.is_local or kind.shares_ports(settings, group))
        # Groups without `after` start at the same time.
        first = (each for each in checked.groups.values() if each.is_used and not each.after)
        rivals = [
            each
            for each in first
            if each.provider == group.provider and each.option("gpu", settings)
        ]
        shares_host |= kind.is_local and group in rivals and len(rivals) > 1
        if shares_host and (group.short.get("env") or group.boot.env).get(_DEVICES) != choices[0]:
            text = (
                f"{_DEVICES}={choices[0]} overrides the GPUs that gpu assigns, so all nodes on a "
                "host use the same ones; remove it, or set it in env to restrict the choice"
            )
            yield text, gpu[1] < _GPUS_OF_A_FULL_HOST
    elif not kind.example_image:
        text = (
            f"{_DEVICES}={choices[0]} overrides the GPUs that the scheduler assigns, so a node may "
            f"use those of another job; remove {_DEVICES} from the command"
        )
        # Many sites hide the GPUs of other jobs, and number a job's own from 0.
        yield text, highest >= gpu[1]
    elif highest >= gpu[1]:
        text = (
            f"{_DEVICES} selects GPU {highest}, but gpu gives each node only {gpu[1]}, numbered "
            f"from 0; remove {_DEVICES} from the command"
        )
        # CUDA ignores surplus numbers, so a choice that has all of the node's GPUs still works.
        yield text, not all(chosen.issuperset(range(gpu[1])) for chosen in numbers)
