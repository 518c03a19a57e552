"""Detects a setting of a `matrix` that the command leaves out, although it passes others on.

This is a heuristic.  Any program may read a variable itself, and only the files that the command
names are searched for that.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress

from cluster_reconciler.actors.shapes.checks.jobs import folder_of
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.text import printable, some
from cluster_reconciler.messages.matrix import Rows

_WORDS_MAX = 100
_SCRIPT_BYTES_MAX = 256 * 1024
_EXPANSION = r"\$\{?[#!]?(\w+)"
_ARITHMETIC = r"\$\(\(([^\n]{0,200}?)\)\)"
_LOOKUP = r"""(?i)env(?:iron|var)?(?:\.get|\.fetch|::var)?(?:[\[(=]\s*["']|[.:{])(\w+)\b(?!\()"""
"""Matches how programs read a variable, as in `environ["seed"]`, `getenv("seed")` or
`oc.env:seed`.  The bare name does not count: a script with an option `--seed` has it too.
"""


def judge_unused_settings(document: Document, checked: Checked, path: Path) -> None:
    """Add a notice if the command uses some settings of the matrix, and nothing uses another."""
    group = checked.groups[path]
    command = group.short.get("command") or group.boot.start_swactor_command
    names = {name for row in group.matrix for name in row}
    passed = names.intersection(re.findall(_EXPANSION, command))
    if not passed:
        return
    unused = _varying(group.matrix, names - passed) - _used_by_keys(group, command)
    if not any(map(str.isupper, passed)):
        # Capitals then mark a variable that a library reads, such as OMP_NUM_THREADS.
        unused = {name for name in unused if not name.isupper()}
    if not unused:
        return
    folder = full_path(document.file, folder_of("copy", checked, path)[1] or ".")
    if workdir := folder_of("workdir", checked, path)[1]:
        folder = full_path(document.file, workdir)
    for script in _scripts(folder, [command, *group.short.get("args", group.boot.args)]):
        unused -= _variables_in(script)
    if not unused:
        return
    if path in document.matrix_tables and _are_distinct(group.matrix, names - unused):
        return  # A table often has columns that only describe its rows.
    document.caution((*path, "command"), _notice(passed, unused), LoggedNotice)


def _notice(passed: set[str], unused: set[str]) -> str:
    used = some([f"${name}" for name in sorted(passed)])
    left_out = some([f"${name}" for name in sorted(unused)])
    return printable(
        f"the command uses {used} but not {left_out}, so tasks that differ only there do the same "
        f'work, unless your program reads its environment; add "${min(unused)}" to the command'
    )


def _varying(rows: Rows, names: set[str]) -> set[str]:
    """Return the names whose value is not the same in all rows."""
    return {name for name in names if any(row.get(name) != rows[0].get(name) for row in rows)}


def _are_distinct(rows: Rows, names: set[str]) -> bool:
    return len({tuple(map(row.get, names)) for row in rows}) == len(rows)


def _used_by_keys(group: GroupTable, command: str) -> set[str]:
    """Return the variables that the group's own keys mention, or that choose a task's files."""
    texts = [
        command,
        group.of_lifecycle("setup") or "",
        *group.short.get("args", group.boot.args),
        *(group.short.get("env") or group.boot.env).values(),
        *group.all_outputs,
    ]
    used = _variables_in("\n".join(texts)) | {*group.of_lifecycle("row_files")}
    if group.matrix_files:
        used.add(group.matrix_files.variable)
    return used


def _variables_in(text: str) -> set[str]:
    in_arithmetic = re.findall(r"\w+", " ".join(re.findall(_ARITHMETIC, text)))
    return {*re.findall(_EXPANSION, text), *re.findall(_LOOKUP, text), *in_arithmetic}


def _scripts(folder: str, command: list[str]) -> Iterator[str]:
    """Yield the beginning of each file that the command names, also as a Python module."""
    for word in re.findall(r"[\w./-]+", " ".join(command))[:_WORDS_MAX]:
        module = word.replace(".", "/")
        for name in (word, f"{module}.py", f"{module}/__main__.py"):
            file = os.path.join(folder, name)
            if os.path.isfile(file):  # Reading a named pipe would block.
                with suppress(OSError), open(file, "rb") as script:
                    yield script.read(_SCRIPT_BYTES_MAX).decode(errors="replace")
