"""Detects a setting of a `matrix` that the command leaves out.

This is a heuristic.  Any program may read a variable itself, so an unused setting is a hazard only
if all programs that the command runs are Python or shell scripts that can be searched for that,
or if the command gives the option of that name a constant.
"""

import re
import shlex

from cluster_reconciler.actors.runs.shape_files.checks.hidden_failures import failure_matters
from cluster_reconciler.actors.runs.shape_files.checks.jobs import local_folder_of
from cluster_reconciler.actors.runs.shape_files.checks.matrix_command import LINE_MAX
from cluster_reconciler.actors.runs.shape_files.checks.requirements import is_guarded
from cluster_reconciler.actors.runs.shape_files.checks.statements import statements_of
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import Hazard, format_key_path
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.executors.node.call_reads import (
    EXPANSION,
    beginning_of,
    mentioned_files,
    variables_in,
)
from cluster_reconciler.executors.sources.imported_modules import with_imported_modules
from cluster_reconciler.executors.support.shell_code import blank_text, unwrap_sh_c_script
from cluster_reconciler.executors.support.text import join_first_few, printable
from cluster_reconciler.messages.matrix import Rows

_SUGGESTED_MAX = 5
_SCRIPTS_MAX = 50
_OF_A_LIBRARY = r"PYTHON|(?:OMP|MKL|OPENBLAS|CUDA|NCCL|(?:PY)?TORCH|TF|XLA|JAX|HF|WANDB|LD|LC)_"
_ONLY_COUNTS = (
    r"(?i)(?:\w+_)?(?:seed|rep|repeat|repetition|replica|replicate|run|trial|try|attempt)s?"
    r"(?:_?(?:id|idx|index|no|num|number))?|i|n|id|idx|index|_"
)
"""Matches the names with which users ask for repeats of the same work."""
_MAY_READ_ANY = (
    r"""(?<!['"] in os\.)(?<!not in os\.)\benviron\b(?!(?:\[|\.\w+\()\s*["']|\.update)"""
    r"""|getenv\(\s*+[^"']|\bBaseSettings\b|expandvars|envvar_prefix|default_env|\bimport_module\b"""
    r"""|(?:import|from) (?:hydra|omegaconf|dynaconf|decouple|environs|configargparse)\b"""
    r"""|os\.system|envsubst|\$\{!|\beval\s+"?\$\w|["'/ ][\w-]+\.(?:py|sh)["'][,\])]"""
)
"""Matches code that reads variables whose names it does not spell out, or runs other code."""


def check_unused_settings(document: Document, checked: CheckedFile, path: Path) -> None:
    """Add a hazard or a notice if nothing uses a setting that varies between the tasks."""
    group = checked.groups[path]
    command = group.command_line
    names = {name for row in group.matrix for name in row}
    passed = names.intersection(re.findall(EXPANSION, command))
    if not command or group.lifecycle_setting("task_inputs"):
        # There is no command of the user's to check.  Either the container image supplies the
        # command, or the group runs Python function calls (`task_inputs`).
        return
    # Normally, warn only about variables whose values differ between tasks.  With the `run`
    # subcommand (`is_from_options`), warn about any unused variable: the user's shell might have
    # expanded `$name` before we received the command.
    checked_names = (
        names
        if document.is_from_options
        else _varying_matrix_variables(group.matrix, names - passed)
    )
    unused = checked_names - _variables_used_in_shape_file(group, command)
    if not passed:
        unused = {name for name in unused if not re.match(_OF_A_LIBRARY, name)}
    elif not any(map(str.isupper, passed)):
        # If the command passes only lower-case variables, assume that a library reads the
        # upper-case ones, such as OMP_NUM_THREADS.
        unused = {name for name in unused if not name.isupper()}
    if not unused:
        return
    folder = local_folder_of(document, checked, path) or resolve_from_shape_file(document.file, ".")
    line = f"{command} {shlex.join(group.short.get('args', group.boot.args))}"
    scripts = dict[str, str]()
    unread = _read_scripts(folder, line, scripts)
    unused -= variables_in("\n".join(scripts.values()))
    if unused:
        modules = with_imported_modules(folder, scripts)
        scripts |= {name: beginning_of(folder, name) for name in modules if name not in scripts}
    code = "\n".join([command, *scripts.values()])
    unused -= variables_in(code)
    if not unused:
        return
    if path in document.matrix_tables and _rows_are_unique_by(group.matrix, names - unused):
        # Do not warn about unused CSV columns if the used columns already make each row unique.
        # The unused ones are then probably just labels.
        return
    key_path, quote = (*path, *group.command_key), "'" if document.is_from_options else '"'
    for name in sorted(_varying_matrix_variables(group.matrix, unused)):
        option = rf"(?i)(?<!\S)(--{name.replace('_', '[-_]')})(?:=|\s+)\w[\w./+-]*(?![^\s;&|'])"
        # A program that we cannot read may use the variable, unless it gets the constant too.
        if (fixed := re.search(option, line)) and all(re.search(option, each) for each in unread):
            cause = f"{fixed[1]} is the same in all tasks, although matrix varies {name}"
            text = f"{cause}; write {fixed[1]} {quote}${name}{quote}"
            document.add_hazard(key_path, HazardName.IGNORED_SETTING, text)
            unused.remove(name)
    ignored = set[str]()
    if scripts and not (unread or re.search(_MAY_READ_ANY, code)):
        ignored = _surely_ignored(group.matrix, names - unused, unused, code)
    # A notice would add nothing to a refusal of the same command.
    refused = {each.path for each in document.cautions if isinstance(each, Hazard)}
    if ignored or (unused and format_key_path(key_path) not in refused):
        text = _describe_unused_settings(passed, ignored or unused, quote)
        document.add_hazard_if(ignored, key_path, HazardName.IGNORED_SETTING, text)


def check_overwritten_settings(document: Document, checked: CheckedFile, path: Path) -> None:
    """Add a hazard if the command, or a shell script in it, overwrites a varying setting."""
    group, folder = checked.groups[path], local_folder_of(document, checked, path)
    line = f"{group.command_line} {shlex.join(group.short.get('args', group.boot.args))}"
    codes = {"the command": (unwrap_sh_c_script(line) or (line,))[0]}
    files = mentioned_files(folder, [line]) if folder else ()
    codes |= {file: beginning_of(folder, file) for file in files if file.endswith(".sh")}
    env = group.short.get("env") or group.boot.env
    read_before = variables_in("\n".join([group.lifecycle_setting("setup") or "", *env.values()]))
    for name in sorted(
        _varying_matrix_variables(group.matrix, set().union(*group.matrix) - read_before)
    ):
        word = rf"\b{re.escape(name)}\b"
        found = {at: _overwrites(code, name) for at, code in codes.items() if re.search(word, code)}
        if found.get("the command") or (found and all(found.values())):
            text = (
                f"{next(iter(found))} sets {name} to a constant, so tasks that differ only in "
                f"{name} do the same work; remove that assignment, since the matrix sets ${name}"
            )
            key_path = (*path, *group.command_key)
            document.add_hazard(key_path, HazardName.IGNORED_SETTING, printable(text))


def _overwrites(script: str, name: str) -> bool:
    """Return whether shell code always gives a variable a constant value before it reads it."""
    script = re.sub(r"(?m)^[ \t]*#.*", "", script[:LINE_MAX])
    code = blank_text(script)
    assignment = rf"(?:^|[\n;]|&&)[ \t]*+(?:export )?{re.escape(name)}=[\w.,/+-]+ *(?=[\n;]|&&|$)"
    if not (match := re.search(assignment, code)) or re.search(
        "[$`]", script[slice(*match.span())]
    ):
        return False
    before = code[: match.end()]
    is_read = re.search(rf"\b{re.escape(name)}\b", script[: match.start()])
    return not (is_read or is_guarded(before, "") or re.search(r"\(\)|\bfunction ", before))


def _read_scripts(folder: str, line: str, scripts: dict[str, str], at: str = "") -> list[str]:
    """Add the files that shell code names to `scripts`, also those that its shell scripts name.

    Return the statements that run another program than a Python or shell script among them.
    """
    unread = []
    for each in statements_of(folder, line[:LINE_MAX], at):
        is_plain = not failure_matters(each.code) or each.code.split()[0] in {"tee", "fi"}
        unread += [] if each.script or is_plain else [each.code]
        for name in each.files:
            if name not in scripts and len(scripts) < _SCRIPTS_MAX:
                scripts[name] = beginning_of(folder, name)
                if name.endswith(".sh"):
                    unread += _read_scripts(folder, scripts[name], scripts, each.folder)
    return unread if len(line) < LINE_MAX and len(scripts) < _SCRIPTS_MAX else [*unread, ""]


def _surely_ignored(rows: Rows, used: set[str], unused: set[str], code: str) -> set[str]:
    """Return the `unused` variables that are meant for the code, and not as labels or counters."""
    may_be_labels = _rows_are_unique_by(rows, used)
    return {
        name
        for name in _varying_matrix_variables(rows, unused)
        if not re.fullmatch(_ONLY_COUNTS, name)
        # An installed library may read an upper-case name, unless the code has such an option.
        and (not name.isupper() or re.search(rf"\b{name.lower().replace('_', '[-_]')}\b", code))
        and not (may_be_labels and any(row.get(name, "")[:1].isalpha() for row in rows))
    }


def _describe_unused_settings(passed: set[str], unused: set[str], quote: str) -> str:
    """Return the text that says that the command does not use the matrix variables in `unused`."""
    used = join_first_few([f"${name}" for name in sorted(passed)])
    left_out = join_first_few([f"${name}" for name in sorted(unused)])
    cause = f"uses {used} but not {left_out}" if passed else f"does not use {left_out}"
    words = " ".join(f"--{name} {quote}${name}{quote}" for name in sorted(unused)[:_SUGGESTED_MAX])
    remedy = f"add arguments such as {words}"
    if quote == "'":
        remedy += ", in single quotes so that your shell keeps the variables"
    return printable(
        f"the command {cause}, so tasks that differ only in unused settings do the same work, "
        f"unless your program reads its environment; {remedy}"
    )


def _varying_matrix_variables(rows: Rows, names: set[str]) -> set[str]:
    """Return the names whose value is not the same in all rows."""
    return {name for name in names if any(row.get(name) != rows[0].get(name) for row in rows)}


def _rows_are_unique_by(rows: Rows, names: set[str]) -> bool:
    """Return whether the variables in `names` are enough to tell all rows apart."""
    return len({tuple(map(row.get, names)) for row in rows}) == len(rows)


def _variables_used_in_shape_file(group: GroupTable, command: str) -> set[str]:
    """Return the variables that the group uses in its command or other settings, such as `env`."""
    texts = [
        command,
        group.lifecycle_setting("setup") or "",
        *group.short.get("args", group.boot.args),
        *(group.short.get("env") or group.boot.env).values(),
        *group.all_outputs,
    ]
    used = variables_in("\n".join(texts)) | {*group.lifecycle_setting("row_files")}
    if group.matrix_files:
        used.add(group.matrix_files.variable)
    return used
