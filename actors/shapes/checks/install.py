"""Checks that nodes can install a group's own packages, and notices a group that should."""

import os
import pathlib
import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from glob import escape

from cluster_reconciler.actors.shapes.checks.jobs import folder_of, key_path_of
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.schema.group_spec import lifecycle_of
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors import copied_files
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import full_path, is_rooted
from cluster_reconciler.executors.own_packages import declared
from cluster_reconciler.executors.own_packages.declared import normal_name, table_in, text_of
from cluster_reconciler.executors.own_packages.entries import (
    all_entries,
    has_lock,
    is_locked_project,
)
from cluster_reconciler.executors.own_packages.layout import is_package
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.requirements import PROJECT, WITHOUT_INSTALL, installs_packages
from cluster_reconciler.executors.text import printable, quoted, some
from cluster_reconciler.messages.lifecycle import Lifecycle, folder_and_extras

_Refusal = tuple[str, str]
"""A cause and its remedy."""
_IN_SETUP = 'write setup = "pip install -e ."'
_PROGRAM = r"(?m)(?:^|[;&|(])[ \t]*(?:(?:\w+=\S*|exec|env|time) +)*([\w.-]+)(?![^\s;&|)])"


def judge_install(
    document: Document, checked: Checked, path: Path, of_requirements: Path, *, is_needed: bool
) -> None:
    """Check the group at `path`.  Unless `is_needed`, what would be refused gives a notice."""
    group = checked.groups[path]
    lifecycle = lifecycle_of(document.file, group) or Lifecycle()
    key_path = key_path_of(document, path, "install") if lifecycle.install else of_requirements
    of_copy, written = folder_of("copy", checked, path)
    if any(map(document.has_fault, (key_path, of_requirements, of_copy))):
        return
    if checked.file.controller and is_rooted(written) and not is_controller():
        return  # The controller has that folder, and checks the file again.
    copy = pathlib.Path(full_path(document.file, written or "."))
    entries = all_entries(lifecycle.install, lifecycle.requirements, str(copy))
    for text in _notices_on_command(checked, path, copy, entries):
        document.caution(key_path_of(document, path, "command"), printable(text), LoggedNotice)
    if not entries:
        return
    left_out = [*lifecycle.outputs_of_all(group.matrix), *lifecycle.inputs.values()]
    refusal = _unsupported(checked, path)
    for entry in entries:
        is_locked = is_locked_project(entry, lifecycle.requirements, str(copy))
        refusal = refusal or _unusable(copy, entry, left_out, is_locked=is_locked)
    if refusal:
        cause, remedy = map(printable, refusal)
        if not lifecycle.install:
            cause = f"it installs {some([*map(quoted, entries)], 3)}, but {cause}"
        if is_needed:
            document.conflict(key_path, cause, remedy)
        else:
            document.caution(key_path, f"{cause}; {remedy}", LoggedNotice)
    elif not has_lock(lifecycle.requirements):
        texts = [*_notices_on_syntax(copy, entries), *_notices_on_sources(copy, entries)]
        variables = [*group.boot.env, *group.short.get("env", {})]
        if not _names_an_index(variables, lifecycle.requirements):
            texts += _notices_on_poetry(copy, entries)
        for text in texts:
            document.caution(key_path, printable(text), LoggedNotice)


def _unsupported(checked: Checked, path: Path) -> _Refusal | None:
    """Return why the group's nodes can install no folder, whatever it holds."""
    group = checked.groups[path]
    provider = checked.providers[group.provider]
    if provider.kind == "docker":
        return "on Docker the image is the environment", f"{_IN_SETUP} instead"
    if group.of_lifecycle("task_inputs"):
        return "ClusterExecutor installs no folders", WITHOUT_INSTALL
    if provider.kind == "slurm" and provider.settings.get("build_on_login"):
        return "`build_on_login` has no node's copy to install", WITHOUT_INSTALL
    if folder_of("workdir", checked, path)[1]:
        cause = "with `workdir`, a node has no copy of its own to install"
        return cause, f'write copy = "." in place of workdir, or {WITHOUT_INSTALL}'
    if not folder_of("copy", checked, path)[1]:
        return "the nodes get no copy of the project to install", 'add copy = "."'
    return None


def _unusable(
    copy: pathlib.Path, entry: str, left_out: list[str], *, is_locked: bool
) -> _Refusal | None:
    name, extras = folder_and_extras(entry)
    folder = copy / name
    if name.partition("/")[0] == "..":
        cause = f"{quoted(name)} is outside the folder of `copy`"
        return cause, "copy a folder that holds it too, or list a wheel of it in `requirements`"
    file = PROJECT if is_locked else declared.build_file(folder)
    if not file:
        return _why_no_package(copy, name)
    if name != "." and not _is_copied(copy, f"{name}/{file}", left_out):
        cause = f"{quoted(name)} is left out of the copy"
        return cause, "take it out of .gitignore, `outputs` and `inputs`"
    known = declared.extras_of(folder)
    for extra in extras:
        if extra not in known and declared.has_static_extras(folder):
            cause = f"the {PROJECT} in {quoted(name)} has no extra {quoted(extra)}"
            return cause, f"remove it; the package has {some(known, 8) if known else 'none'}"
    return None


def _why_no_package(copy: pathlib.Path, name: str) -> _Refusal:
    folder = copy / name
    for top in folder.parents:
        for module in re.findall(r"(?m)^\s*path\s*=\s*(.*\S)", text_of(top / ".gitmodules")):
            if folder.is_relative_to(top / module) and not any((top / module).glob("[!.]*")):
                cause = f"the Git submodule {quoted(module)} is empty"
                return cause, "run `git submodule update --init --recursive`"
    if not os.path.isdir(folder):
        remedy = 'name one, as in ".[train]" or "libs/a", and list other packages in `requirements`'
        return f"{quoted(name)} is no folder in that of `copy`", remedy
    if declared.setup_section(folder, "metadata"):
        cause = f"{quoted(name)} has only a setup.cfg, which installers do not accept"
        return cause, f"put an empty {PROJECT} beside it"
    cause = f"{quoted(name)} has no setup.py, and no {PROJECT} that describes a package"
    return cause, "name a folder that has, or remove it, since plain scripts need only `copy`"


def _is_copied(copy: pathlib.Path, file: str, left_out: list[str]) -> bool:
    """Return whether nodes get the file.  Only the folders on the way to it are searched."""
    way = pathlib.Path(file).parents
    with suppress(OSError, ProviderError):  # The copy itself reports what cannot be read.
        beside = (above / name for above in way for name in os.listdir(copy / above))
        others = [escape(str(one)) for one in beside if one not in way and (copy / one).is_dir()]
        return file in copied_files.paths_in(copy, [*left_out, *others])
    return True


def _notices_on_syntax(copy: pathlib.Path, entries: tuple[str, ...]) -> Iterator[str]:
    for folder, _ in map(folder_and_extras, entries):
        try:
            tomllib.loads(text_of(copy / folder / PROJECT))
        except tomllib.TOMLDecodeError as error:  # A node's installer may know a newer TOML.
            yield f"the {PROJECT} in {quoted(folder)} is no TOML 1.0: {error}; correct it"


def _notices_on_sources(copy: pathlib.Path, entries: tuple[str, ...]) -> Iterator[str]:
    """Yield a notice if a dependency that uv takes from elsewhere would come from the index."""
    installed = set()
    elsewhere: set[str] = set()
    for folder, extras in map(folder_and_extras, entries):
        text = text_of(copy / folder / PROJECT)
        installed.add(normal_name(str(table_in(text, "project").get("name"))))
        lines = declared.dependencies_of(copy / folder, extras)
        needed = {normal_name(re.split(r"[^\w.-]", line)[0]) for line in lines}
        elsewhere |= needed.intersection(map(normal_name, table_in(text, "tool", "uv", "sources")))
    if names := sorted(elsewhere - installed):
        yield (
            f"[tool.uv.sources] applies only with a lock, so {some(names, 3)} may come from the "
            f'default index; run `uv lock`, and write requirements = "{PROJECT}"'
        )


def _names_an_index(variables: list[str], requirements: str) -> bool:
    if any(re.fullmatch(r"(PIP|UV)_\w*INDEX(_URL)?", name) for name in variables):
        return True
    option = r"(?m)^[ -]*(-i|--(extra-)?index-url|--no-index)\b"
    return bool(requirements and re.search(option, text_of(pathlib.Path(requirements))))


def _notices_on_poetry(copy: pathlib.Path, entries: tuple[str, ...]) -> Iterator[str]:
    """Yield a notice if a package has an index that only Poetry knows."""
    for folder, _ in map(folder_and_extras, entries):
        sources = table_in(text_of(copy / folder / PROJECT), "tool", "poetry").get("source")
        if "'url':" in str(sources):  # The entry for the default index has none.
            yield (
                f"[[tool.poetry.source]] in {quoted(folder)} is not read, so nodes may install a "
                "stranger's package of the same name; run `poetry export -o requirements.txt`, "
                "which needs poetry-plugin-export, and name that file in `requirements`, or set "
                "env.PIP_INDEX_URL to an index that has all packages"
            )


def _notices_on_command(
    checked: Checked, path: Path, copy: pathlib.Path, entries: tuple[str, ...]
) -> Iterator[str]:
    """Yield a notice if the command expects a program or an extra that nothing installs."""
    group = checked.groups[path]
    command = group.short.get("command") or group.boot.start_swactor_command
    script = f"{group.of_lifecycle('setup')}\n{command}"
    if installs_packages(script) or re.search(r"\b(uv sync|poetry install)\b", script):
        return
    installed = dict(map(folder_and_extras, entries))
    if entries or group.of_lifecycle("requirements"):
        have = {extra for extras in installed.values() for extra in extras}
        if asked := _extras_of_uv_run(command, copy) - have:
            extras = ",".join(sorted({*asked, *installed.get(".", ())}))
            remedy = f'write install = ".[{extras}]"'
            if not (is_package(copy) or has_lock(str(copy / PROJECT))):
                remedy = f'run `uv lock`, and with requirements = "{PROJECT}" {remedy}'
            yield f"`uv run` adds no extras to the environment; {remedy}"
        command = re.sub(r"\buv run ", "", command)
    if "." in installed or not folder_of("copy", checked, path)[1]:
        return
    for name in sorted(declared.scripts_of(copy).intersection(re.findall(_PROGRAM, command))):
        remedy = 'add install = "."'
        if checked.providers[group.provider].kind == "docker":
            remedy = _IN_SETUP
        elif _unsupported(checked, path) or not is_package(copy):
            remedy = "start its module with `python -m`"
        yield (
            f"{name} is a program of this project, which nodes do not install, so it is missing "
            f"there or may run other code than the copy; {remedy}"
        )


def _extras_of_uv_run(command: str, copy: pathlib.Path) -> set[str]:
    """Return the extras among the options of `uv run`, which end where its program begins."""
    with_value = r"(?:--(?:extra|group|with|python|package|project|env-file)|-p) +\S+"
    options = " ".join(re.findall(rf"\buv run((?: +(?:{with_value}|-\S+))+)", command))
    if "--all-extras" in options:
        return {*declared.extras_of(copy)}
    return {*map(normal_name, re.findall(r"""--extra[ ="']+([\w.-]+)""", options))}
