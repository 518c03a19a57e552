"""Reports the files and commands by which a job would get other packages than its user means."""

import json
import pathlib
import re
from collections.abc import Iterator

from cluster_reconciler.actors.runs.shape_files.checks.install import (
    settings_to_install,
    why_install_unsupported,
)
from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    key_path_of,
    look_up_folder_setting,
)
from cluster_reconciler.actors.runs.shape_files.checks.requirements import (
    Finding,
    add_findings,
    find_python_switch,
    may_install,
)
from cluster_reconciler.actors.runs.shape_files.checks.unread_locks import (
    lock_would_choose_versions,
    notices_on_ignored_lock_file,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import (
    lifecycle_of,
    requirements_path_of,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.executors.own_packages.declared import read_text_or_empty
from cluster_reconciler.executors.own_packages.entries import has_uv_lock, local_packages_to_install
from cluster_reconciler.executors.own_packages.inner import unused_local_copies
from cluster_reconciler.executors.sources.requirements import (
    CONDA_SUFFIXES,
    PROJECT,
    installs_packages,
)
from cluster_reconciler.executors.support.text import (
    closest_match,
    join_first_few,
    quoted,
)
from cluster_reconciler.messages.lifecycle import Lifecycle, folder_and_extras

_CONDA_SECTIONS = "channels", "dependencies", "variables"
_SCRIPT_SUFFIXES = ".sh", ".bash", ".slurm", ".sbatch"


def check_unintended_packages(document: Document, checked: CheckedFile, path: Path) -> None:
    """Report if a group with `requirements` or `install` would get other packages than the user
    intends.
    """
    group = checked.groups[path]
    file = requirements_path_of(document.file, group)
    findings: list[Finding] = []
    if file.lower().endswith(CONDA_SUFFIXES):
        findings += _find_misspelt_conda_keys(read_text_or_empty(pathlib.Path(file)))
    command = group.command_line
    setup = group.lifecycle_setting("setup") or ""
    script = f"{setup}\n{command}"
    if (
        written := look_up_folder_setting("copy", checked, path)[1]
        or look_up_folder_setting("workdir", checked, path)[1]
    ):
        folder = pathlib.Path(resolve_from_shape_file(document.file, written))
        line = " ".join([command, *group.short.get("args", group.boot.args)])
        findings += _find_python_switches_in_scripts(folder, line, setup)
        findings += _find_unused_local_packages(document, checked, path, folder, script)
    else:
        folder = pathlib.Path(file).parent
    for text in notices_on_ignored_lock_file(folder, file, script) if written or file else ():
        install = (lifecycle_of(document.file, group) or Lifecycle()).install
        # Beside a separate list of requirements, the lock is often a leftover.
        is_resolved = (
            pathlib.Path(file) == folder / PROJECT
            if file
            else "." in dict(map(folder_and_extras, install))
        )
        is_hazard = is_resolved and not may_install(setup) and lock_would_choose_versions(folder)
        findings.append(Finding(text, is_hazard))
    for text in _notices_on_missing_run_tool(script, file):
        document.add_caution(key_path_of(document, path, "command"), text, LoggedNotice)
    key_path = key_path_of(document, path, "requirements" if file else "install")
    add_findings(document, key_path, findings)


def _find_unused_local_packages(
    document: Document, checked: CheckedFile, path: Path, project: pathlib.Path, script: str
) -> Iterator[Finding]:
    """Yield a finding for each package that nodes get from an index, although the project has its
    own version.
    """
    group = checked.groups[path]
    lifecycle = lifecycle_of(document.file, group) or Lifecycle()
    entries = local_packages_to_install(lifecycle.install, lifecycle.requirements, str(project))
    used = {**group.boot.env, **group.short.get("env", {})}.get("PYTHONPATH", "")
    if installs_packages(script) or "PYTHONPATH" in script:
        used += f"\n{script}"
    # A lock has recorded that the package comes from an index on this computer too.
    is_doubtful = has_uv_lock(lifecycle.requirements) or may_install(lifecycle.setup)
    for name, folders in unused_local_copies(project, lifecycle.requirements, entries).items():
        if any(folder in used for folder in folders):
            continue
        remedy = "add its code to env.PYTHONPATH"
        if not why_install_unsupported(checked, path):
            install = dict.fromkeys([*lifecycle.install, folders[0]])
            remedy = f"write install = {json.dumps([*install], ensure_ascii=False)}"
        text = (
            f"nodes get {name} from a package index, although the project has its own in "
            f"{join_first_few([*map(quoted, folders)], 3)}; to use the project's, {remedy}"
        )
        can_install = settings_to_install(document, checked, path, str(project / folders[0]))
        yield Finding(text, bool(can_install) and not is_doubtful)


def _notices_on_missing_run_tool(script: str, file: str) -> Iterator[str]:
    """Yield a notice if the script uses `poetry run` or similar, but nodes may lack that tool."""
    if runner := re.search(r"(?<![\w/-])(poetry|pdm|pipenv) run\b", script):
        tool = runner[1]
        is_listed = re.search(rf"(?m)^[ -]*{tool}(?![\w-])", read_text_or_empty(pathlib.Path(file)))
        if not (is_listed or tool in script.replace(runner[0], "")):
            cause = f"nodes may lack {tool}, and their environment is active already"
            yield f"{cause}; remove `{tool} run`"


def _find_misspelt_conda_keys(conda_file: str) -> Iterator[Finding]:
    """Yield a finding for each misspelt top-level key in the text of a conda environment file."""
    keys = re.findall(r"(?m)^(\w+) *:", conda_file)
    for key in keys:
        if key not in _CONDA_SECTIONS and (meant := closest_match(key.lower(), _CONDA_SECTIONS)):
            # A key such as `dev_dependencies` is probably meant for another tool.
            is_typo = meant not in keys and "_" not in key
            yield Finding(f"its section `{key}:` is ignored; write `{meant}:`", is_typo)


def _find_python_switches_in_scripts(
    folder: pathlib.Path, command: str, setup: str
) -> Iterator[Finding]:
    """Yield a finding for each shell script in the command that switches to another Python."""
    if change := re.match(r"cd ([\w./-]+) *[;&]", command):
        folder /= change[1]
    for word in dict.fromkeys(re.findall(r"[\w./-]+", command)):
        script = folder / word
        if word.startswith("/") or script.suffix not in {"", *_SCRIPT_SUFFIXES}:
            continue
        text = read_text_or_empty(script)
        if script.suffix or re.match(r"#!.*sh\b", text):
            code = re.sub(r"(?<!\S)#.*", "", text)
            stops = bool(re.search(r"\bset +(?:-\w*e|-o errexit)", code))
            if switch := find_python_switch(code, setup, stops_at_failure=stops):
                yield switch._replace(text=f"in {word}, {switch.text}")
