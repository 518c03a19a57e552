"""Checks that nodes can install a group's own packages, and notices a group that should."""

import os
import pathlib
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from glob import escape

from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    key_path_of,
    look_up_folder_setting,
)
from cluster_reconciler.actors.runs.shape_files.checks.requirements import (
    Finding,
    add_findings,
    may_install,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import lifecycle_of
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import (
    is_absolute_or_from_home,
    resolve_from_shape_file,
)
from cluster_reconciler.executors.own_packages import declared
from cluster_reconciler.executors.own_packages.declared import (
    normalize_package_name,
    read_text_or_empty,
    toml_table,
)
from cluster_reconciler.executors.own_packages.entries import (
    has_uv_lock,
    is_locked_project,
    local_packages_to_install,
)
from cluster_reconciler.executors.own_packages.layout import is_package
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.sources import copied_files
from cluster_reconciler.executors.sources.requirements import (
    PROJECT,
    WITHOUT_INSTALL,
    installs_packages,
)
from cluster_reconciler.executors.support.file_limits import parse_toml
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted
from cluster_reconciler.messages.lifecycle import Lifecycle, folder_and_extras

_Refusal = tuple[str, str]
"""A cause and its remedy."""
_IN_SETUP = 'write setup = "pip install -e ."'
_OF_GPU_BUILDS = r"(?i)torch|triton|xformers|nvidia|jax|pyg\b"
"""Matches the packages and indexes for which another source only chooses a build for some GPU."""
_MIRROR = r"(?i)mirror|tsinghua|douban|^(?:test)?pypi\b"
_PROGRAM = r"(?m)(?:^|[;&|(])[ \t]*(?:(?:\w+=\S*|exec|env|time) +)*([\w.-]+)(?![^\s;&|)])"


def check_install(
    document: Document, checked: CheckedFile, path: Path, of_requirements: Path, *, is_needed: bool
) -> None:
    """Check that the group's nodes can install the project folders named in its `install`.

    `path` locates the group in the shape file.  Unless `is_needed`, errors become notices.
    """
    group = checked.groups[path]
    lifecycle = lifecycle_of(document.file, group) or Lifecycle()
    key_path = key_path_of(document, path, "install") if lifecycle.install else of_requirements
    of_copy, written = look_up_folder_setting("copy", checked, path)
    if any(map(document.has_fault, (key_path, of_requirements, of_copy))):
        return
    if checked.file.controller and is_absolute_or_from_home(written) and not is_controller():
        # Leave this check to the controller, because the `copy` folder exists only on that host.
        return
    copy = pathlib.Path(resolve_from_shape_file(document.file, written or "."))
    entries = local_packages_to_install(lifecycle.install, lifecycle.requirements, str(copy))
    missing = _find_missing_installs(checked, path, copy, entries)
    add_findings(document, key_path_of(document, path, "command"), missing)
    if not entries:
        return
    left_out = [*lifecycle.outputs_of_all(group.matrix), *lifecycle.inputs.values()]
    left_out += copied_files.mark_copy_exclude(group.copy_exclude)
    refusal = why_install_unsupported(checked, path)
    for entry in entries:
        is_locked = is_locked_project(entry, lifecycle.requirements, str(copy))
        refusal = refusal or _why_not_installable(copy, entry, left_out, is_locked=is_locked)
    if refusal:
        cause, remedy = map(printable, refusal)
        if not lifecycle.install:
            cause = (
                f"the requirements file installs {join_first_few([*map(quoted, entries)], 3)}, "
                f"but {cause}"
            )
        if is_needed:
            document.report_conflict(key_path, cause, remedy)
        else:
            document.add_caution(key_path, f"{cause}; {remedy}", LoggedNotice)
    elif not has_uv_lock(lifecycle.requirements):
        variables = [*group.boot.env, *group.short.get("env", {})]
        has_index = _sets_package_index(variables, lifecycle.requirements)
        listed = read_text_or_empty(pathlib.Path(lifecycle.requirements))
        findings = [
            *map(Finding, _notices_on_invalid_pyproject(copy, entries)),
            *_find_ignored_uv_sources(copy, entries, listed, has_index=has_index),
            *(() if has_index else _find_ignored_poetry_sources(copy, entries)),
        ]
        if may_install(lifecycle.setup):
            findings = [Finding(each.text) for each in findings]
        add_findings(document, key_path, findings)


def runs_installed_project(document: Document, group: GroupTable, folder: str) -> bool:
    """Return whether the command probably imports the project from the environment, and not from
    its `folder`.
    """
    lifecycle = lifecycle_of(document.file, group) or Lifecycle()
    entries = local_packages_to_install(lifecycle.install, lifecycle.requirements, folder)
    names = " ".join([*group.boot.env, *group.short.get("env", {}), group.command_line])
    if "." in dict(map(folder_and_extras, entries)) or "PYTHONPATH" in names:
        return False
    # Python searches the folder of the script first, which finds a package beside it.
    script = re.search(r"([\w./-]*)/[\w-]+\.py\b", group.command_line)
    is_apart = script[1] != "." if script else False
    if os.path.isdir(f"{folder}/src"):
        is_apart = not (script and script[1].endswith("src"))
    return is_apart and not may_install(lifecycle.setup)


def settings_to_install(document: Document, checked: CheckedFile, path: Path, folder: str) -> str:
    """Return the settings to advise for installing the local `folder`, or "" if we would refuse
    them.
    """
    written = look_up_folder_setting("copy", checked, path)[1]
    copy = pathlib.Path(resolve_from_shape_file(document.file, written or "."))
    entry = os.path.relpath(folder, copy)
    if why_install_unsupported(checked, path, needs_copy=False):
        return ""
    left_out = [*copied_files.mark_copy_exclude(checked.groups[path].copy_exclude)]
    if _why_not_installable(copy, entry, left_out, is_locked=False):
        return ""
    return f"install = {quoted(entry)}" + ("" if written else ' and copy = "."')


def why_install_unsupported(
    checked: CheckedFile, path: Path, *, needs_copy: bool = True
) -> _Refusal | None:
    """Return (cause, remedy) if the group's provider or settings rule out `install`, else None."""
    group = checked.groups[path]
    provider = checked.providers[group.provider]
    if checked.kind_of(group).has_engine:
        return "on Docker the image is the environment", f"{_IN_SETUP} instead"
    if group.lifecycle_setting("task_inputs"):
        return "ClusterExecutor cannot install a package from a folder", WITHOUT_INSTALL
    if provider.settings.get("build_on_login"):
        return (
            "`build_on_login` builds before any node has a copy of the project to install",
            WITHOUT_INSTALL,
        )
    if look_up_folder_setting("workdir", checked, path)[1]:
        cause = "with `workdir`, a node has no copy of its own to install"
        return cause, f'write copy = "." in place of workdir, or {WITHOUT_INSTALL}'
    if needs_copy and not look_up_folder_setting("copy", checked, path)[1]:
        return "the nodes get no copy of the project to install", 'add copy = "."'
    return None


def _why_not_installable(
    copy: pathlib.Path, entry: str, left_out: list[str], *, is_locked: bool
) -> _Refusal | None:
    """Return (cause, remedy) if nodes could not install this item of `install`, or else None."""
    name, extras = folder_and_extras(entry)
    folder = copy / name
    if name.partition("/")[0] == "..":
        cause = f"{quoted(name)} is outside the folder of `copy`"
        return cause, "copy a folder that holds it too, or list a wheel of it in `requirements`"
    file = PROJECT if is_locked else declared.package_build_file(folder)
    if not file:
        return _why_no_package(copy, name)
    needed = os.path.normpath(f"{name}/{file}")
    if copied_files.copy_exclude_matcher(str(copy), left_out)(needed):
        return f"copy_exclude leaves out {quoted(needed)}", "remove or narrow that pattern"
    if name != "." and not _is_copied_to_nodes(copy, needed, left_out):
        cause = f"{quoted(name)} is left out of the copy"
        return cause, "take it out of .gitignore, `outputs` and `inputs`"
    known = declared.declared_extras(folder)
    for extra in extras:
        if extra not in known and declared.has_static_extras(folder):
            cause = f"the {PROJECT} in {quoted(name)} has no extra {quoted(extra)}"
            return (
                cause,
                f"remove it; the package has {join_first_few(known, 8) if known else 'none'}",
            )
    return None


def _why_no_package(copy: pathlib.Path, name: str) -> _Refusal:
    """Return (cause, remedy) for an `install` entry that does not name a Python package folder."""
    folder = copy / name
    for top in folder.parents:
        for module in re.findall(
            r"(?m)^\s*path\s*=\s*(.*\S)", read_text_or_empty(top / ".gitmodules")
        ):
            if folder.is_relative_to(top / module) and not any((top / module).glob("[!.]*")):
                cause = f"the Git submodule {quoted(module)} is empty"
                return cause, "run `git submodule update --init --recursive`"
    if not os.path.isdir(folder):
        remedy = (
            'name a package\'s folder, as in ".[train]" or "libs/a", and list other packages '
            "in `requirements`"
        )
        return f"{quoted(name)} is not a folder inside the `copy` folder", remedy
    if declared.setup_cfg_section(folder, "metadata"):
        cause = f"{quoted(name)} has only a setup.cfg, which installers do not accept"
        return cause, f"put an empty {PROJECT} beside it"
    cause = f"{quoted(name)} has no setup.py, and no {PROJECT} that describes a package"
    return (
        cause,
        "name a package's folder, or remove this entry, since plain scripts need only `copy`",
    )


def _is_copied_to_nodes(copy: pathlib.Path, file: str, left_out: list[str]) -> bool:
    """Return whether `file` is among the files that nodes receive from the `copy` folder.

    Only the file's parent folders are searched.
    """
    way = pathlib.Path(file).parents
    # Ignore unreadable files here; they are reported when the folder is copied.
    with suppress(OSError, ProviderError):
        beside = (above / name for above in way for name in os.listdir(copy / above))
        others = [escape(str(one)) for one in beside if one not in way and (copy / one).is_dir()]
        return file in copied_files.paths_to_copy(copy, [*left_out, *others])
    return True


def _notices_on_invalid_pyproject(copy: pathlib.Path, entries: tuple[str, ...]) -> Iterator[str]:
    """Yield a warning for each folder in `install` whose `pyproject.toml` is not valid TOML."""
    for folder, _ in map(folder_and_extras, entries):
        try:
            parse_toml(read_text_or_empty(copy / folder / PROJECT))
        except ValueError as error:
            # Only warn, because the node's installer may support a newer version of TOML.
            yield f"the {PROJECT} in {quoted(folder)} is not valid TOML 1.0: {error}; correct it"


def _find_ignored_uv_sources(
    copy: pathlib.Path, entries: tuple[str, ...], listed: str, *, has_index: bool
) -> Iterator[Finding]:
    """Report that `[tool.uv.sources]` is ignored, because the project has no lock file.

    `listed` is the text of the requirements file, which may choose a package's source itself.
    """
    installed = set()
    elsewhere: dict[str, object] = {}
    for folder, extras in map(folder_and_extras, entries):
        text = read_text_or_empty(copy / folder / PROJECT)
        installed.add(normalize_package_name(str(toml_table(text, "project").get("name"))))
        lines = declared.dependencies_of(copy / folder, extras)
        needed = {normalize_package_name(re.split(r"[^\w.-]", line)[0]) for line in lines}
        for name, source in toml_table(text, "tool", "uv", "sources").items():
            if normalize_package_name(name) in needed:
                elsewhere[normalize_package_name(name)] = source
    if names := sorted(elsewhere.keys() - installed):
        chosen = {*map(normalize_package_name, re.findall(r"[\w.-]+", listed.replace(".git", "")))}
        is_hazard = any(
            not _values_in_tables("index", [elsewhere[name]])
            or not (has_index or re.search(_OF_GPU_BUILDS, name))
            for name in names
            if name not in chosen
        )
        text = (
            "[tool.uv.sources] applies only with a lock, "
            f"so {join_first_few(names, 3)} may come from the "
            f'default index; run `uv lock`, and write requirements = "{PROJECT}"'
        )
        yield Finding(text, is_hazard)


def _values_in_tables(key: str, entries: Iterable[object]) -> list[object]:
    """Return the values of `key` in TOML entries, which may be tables or lists of tables."""
    tables = (one for each in entries for one in (each if isinstance(each, list) else [each]))
    return [table[key] for table in tables if isinstance(table, dict) and key in table]


def _sets_package_index(variables: list[str], requirements: str) -> bool:
    """Return whether an environment variable or the requirements file sets pip's or uv's index."""
    if any(re.fullmatch(r"(PIP|UV)_\w*INDEX(_URL)?", name) for name in variables):
        return True
    option = r"(?m)^[ -]*(-i|--(extra-)?index-url|--no-index)\b"
    return bool(requirements and re.search(option, read_text_or_empty(pathlib.Path(requirements))))


def _find_ignored_poetry_sources(copy: pathlib.Path, entries: tuple[str, ...]) -> Iterator[Finding]:
    """Report that a custom package index in `[[tool.poetry.source]]` is ignored on the nodes."""
    for folder, _ in map(folder_and_extras, entries):
        poetry = toml_table(read_text_or_empty(copy / folder / PROJECT), "tool", "poetry")
        sources = poetry.get("source")
        tables = sources if isinstance(sources, list) else []
        # Only a custom index has a `url`; Poetry's entry for the default index has none.
        if custom := [one for one in tables if isinstance(one, dict) and "url" in one]:
            dependencies = poetry.get("dependencies")
            named = _values_in_tables(
                "source", dependencies.values() if isinstance(dependencies, dict) else ()
            )
            is_private = any(
                not re.search(_OF_GPU_BUILDS, f"{one.get('name')} {one['url']}")
                and not re.search(_MIRROR, f"{one.get('name')} {one['url']}")
                for one in custom
                # An explicit index serves only the dependencies that name it.
                if one.get("priority") != "explicit" or one.get("name") in named
            )
            text = (
                f"[[tool.poetry.source]] in {quoted(folder)} is not read, so nodes may install a "
                "stranger's package of the same name; run `poetry export -o requirements.txt`, "
                "which needs poetry-plugin-export, and name that file in `requirements`, or set "
                "env.PIP_INDEX_URL to an index that has all packages"
            )
            yield Finding(text, is_private)


def _find_missing_installs(
    checked: CheckedFile, path: Path, copy: pathlib.Path, entries: tuple[str, ...]
) -> Iterator[Finding]:
    """Yield a finding if the command expects a program or an extra that nothing installs."""
    group = checked.groups[path]
    command = group.command_line
    script = f"{group.lifecycle_setting('setup')}\n{command}"
    if installs_packages(script) or re.search(r"\b(uv sync|poetry install)\b", script):
        return
    installed = dict(map(folder_and_extras, entries))
    if has_environment := bool(entries or group.lifecycle_setting("requirements")):
        have = {extra for extras in installed.values() for extra in extras}
        if asked := _extras_of_uv_run(command, copy) - have:
            extras = ",".join(sorted({*asked, *installed.get(".", ())}))
            remedy = f'write install = ".[{extras}]"'
            if not (is_package(copy) or has_uv_lock(str(copy / PROJECT))):
                remedy = f'run `uv lock`, and with requirements = "{PROJECT}" {remedy}'
            if why_install_unsupported(checked, path):
                remedy = "list their packages in the file that `requirements` names"
            yield Finding(f"`uv run` adds no extras to the environment; {remedy}")
        command = re.sub(r"\buv run ", "", command)
    if "." in installed or not look_up_folder_setting("copy", checked, path)[1]:
        return
    # A machine's own Python may have an editable install of the project, which then runs the copy.
    is_absent = has_environment or checked.kind_of(group).rents
    is_hazard = is_absent and not may_install(group.lifecycle_setting("setup") or "")
    for name in sorted(
        declared.console_script_names(copy).intersection(re.findall(_PROGRAM, command))
    ):
        remedy = 'add install = "."'
        if checked.kind_of(group).has_engine:
            remedy = _IN_SETUP
        elif why_install_unsupported(checked, path) or not is_package(copy):
            remedy = "start its module with `python -m`"
        text = (
            f"{name} is a program of this project, which nodes do not install, so it is missing "
            f"there or may run other code than the copy; {remedy}"
        )
        yield Finding(text, is_hazard and name not in {"test", "eval"})


def _extras_of_uv_run(command: str, copy: pathlib.Path) -> set[str]:
    """Return the extras among the options of `uv run`, which end where its program begins."""
    with_value = r"(?:--(?:extra|group|with|python|package|project|env-file)|-p) +\S+"
    options = " ".join(re.findall(rf"\buv run((?: +(?:{with_value}|-\S+))+)", command))
    if "--all-extras" in options:
        return {*declared.declared_extras(copy)}
    return {*map(normalize_package_name, re.findall(r"""--extra[ ="']+([\w.-]+)""", options))}
