"""Notices a script or a conda file by which a job would get other packages than its user means."""

import pathlib
import re
from collections.abc import Iterator

from cluster_reconciler.actors.shapes.checks.jobs import folder_of, key_path_of
from cluster_reconciler.actors.shapes.checks.requirements import notices_on_command
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.schema.group_spec import requirements_of
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.own_packages.declared import text_of
from cluster_reconciler.executors.requirements import CONDA_SUFFIXES
from cluster_reconciler.executors.text import nearest, printable

_CONDA_SECTIONS = "channels", "dependencies", "variables"
_SCRIPT_SUFFIXES = ".sh", ".bash", ".slurm", ".sbatch"


def judge_other_software(document: Document, checked: Checked, path: Path) -> None:
    """Add notices for a group that has `requirements` or `install`."""
    group = checked.groups[path]
    file = requirements_of(document.file, group)
    texts: list[str] = []
    if file.lower().endswith(CONDA_SUFFIXES):
        texts += _mistyped_sections(text_of(pathlib.Path(file)))
    if folder := folder_of("copy", checked, path)[1] or folder_of("workdir", checked, path)[1]:
        command = group.short.get("command") or group.boot.start_swactor_command
        line = " ".join([command, *group.short.get("args", group.boot.args)])
        texts += _notices_on_scripts(pathlib.Path(full_path(document.file, folder)), line)
    key_path = key_path_of(document, path, "requirements" if file else "install")
    for text in texts:
        document.caution(key_path, printable(text), LoggedNotice)


def _mistyped_sections(conda_file: str) -> Iterator[str]:
    for key in re.findall(r"(?m)^(\w+) *:", conda_file):
        if key not in _CONDA_SECTIONS and (meant := nearest(key.lower(), _CONDA_SECTIONS)):
            yield f"its section `{key}:` is ignored; write `{meant}:`"


def _notices_on_scripts(folder: pathlib.Path, command: str) -> Iterator[str]:
    """Yield a notice for each shell script in the command that switches to another Python."""
    if change := re.match(r"cd ([\w./-]+) *[;&]", command):
        folder /= change[1]
    for word in dict.fromkeys(re.findall(r"[\w./-]+", command)):
        script = folder / word
        if word.startswith("/") or script.suffix not in {"", *_SCRIPT_SUFFIXES}:
            continue
        text = text_of(script)
        if script.suffix or re.match(r"#!.*sh\b", text):
            code = re.sub(r"(?<!\S)#.*", "", text)
            yield from (f"in {word}, {notice}" for notice in notices_on_command(code))
