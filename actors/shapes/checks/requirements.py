"""Finds the reasons why `requirements` would give a job other software than its user means.

These checks are not the reader's, because a file that fails them must keep its digest: a stored
run may be using it.
"""

import os
import re
from collections.abc import Container, Iterator
from pathlib import Path
from urllib.parse import unquote

from cluster_reconciler.executors import requirements
from cluster_reconciler.executors.own_packages import entries
from cluster_reconciler.executors.own_packages.declared import table_in, text_of
from cluster_reconciler.executors.own_packages.layout import is_package
from cluster_reconciler.executors.providers import extras
from cluster_reconciler.executors.requirements import LOCK, OWN_CODE, PROJECT, UnusableRequirements
from cluster_reconciler.executors.text import some

_EXPORT_POETRY = (
    "run `poetry export --without-hashes -o requirements.txt`, which needs poetry-plugin-export, "
    "and name that file"
)
_USE_INSTALL = 'write install = "." in place of requirements'
_INSTEAD_OF = {
    LOCK: f"name the {PROJECT} beside it",
    "poetry.lock": _EXPORT_POETRY,
    "setup.py": _USE_INSTALL,
    "setup.cfg": _USE_INSTALL,
}
_CHOOSES_PACKAGES = (
    r"^(source|dependencies|workspace|override|constraint|exclude-|resolution|prerelease)"
    r"|index|find-links"
)
"""Matches the settings of uv, Poetry and PDM without which other packages would be installed."""
_NO_SOURCES = "UV_NO_SOURCES"
_GIT_URL = r"\bgit\+\w+://[^/\s]*(?P<path>/[^\s@#?;]+)(@(?P<revision>[^\s#?;]+))?"
_PINNED = r"[0-9a-fA-F]{7,64}|v?\d+\.\d+\.\d+|\$\{\w+\}"
"""Matches a commit, a release's tag, or a variable, whose value chooses the environment."""
_OTHER_PYTHON = (
    r"(?im)(?:^|[;&|({]|\b(?:then|do|else) )[ \t]*("
    r"(?:module +(?:load|add)|ml) [^\n;&|#]*?"
    r"(?:python|conda|miniforge|mamba|torch|tensorflow|scipy)[\w./+-]*"
    r"|(?:conda|mamba|micromamba|source) +activate\b"
    r"|(?:source|\.) +(?!\S*VIRTUAL_ENV)\S*bin/activate\b)"
)


def checked_lines(file: str, variables: Container[str] = ()) -> list[str]:
    """Check the file, and return its lines for pip.  `variables` are those of the group's `env`.

    Raises UnusableRequirements if nodes would fail to install it, or install the wrong packages.
    """
    path = Path(file)
    if path.name in _INSTEAD_OF:
        raise UnusableRequirements(f"{path.name} cannot be installed alone", _INSTEAD_OF[path.name])
    if path.name == PROJECT:
        _check_project(path, variables)
    lines = requirements.lines_of(requirements.read(file))
    for line in lines:
        if re.match(r"[\w.-]+=\d|@EXPLICIT", line):
            cause = f"{_shown(line)} is in conda's format, which pip cannot read"
            raise UnusableRequirements(cause, "write NAME==VERSION, or name an environment.yml")
    return lines


def _check_project(path: Path, variables: Container[str]) -> None:
    project = text_of(path)
    lock = text_of(path.with_name(LOCK))
    of_poetry = table_in(project, "tool", "poetry", "dependencies").keys() - {"python"}
    has_packages = table_in(project, "project").get("dependencies") or lock.count("[[package]]") > 1
    if of_poetry and not has_packages:
        cause = "its dependencies are in [tool.poetry], which uv does not read"
        raise UnusableRequirements(cause, _install_or(_EXPORT_POETRY, path))
    if not entries.has_lock(str(path)):
        _check_unlocked(path, project)
    elif names := _outdated_packages(path, variables):
        cause = f"{LOCK} is outdated: it does not meet {PROJECT} in {some([*names], 3)}"
        remedy = "run `uv lock`"
        if not _outdated_packages(path, [_NO_SOURCES]):
            remedy += f', or if it was made with --no-sources, set env.{_NO_SOURCES} = "1"'
        raise UnusableRequirements(cause, remedy)


def _check_unlocked(path: Path, project: str) -> None:
    """Refuse a project of which the list `dependencies` does not say all."""
    if "'dependencies'" in str(table_in(project, "project").get("dynamic")):
        cause = f"it has no {LOCK}, and its dependencies are `dynamic`"
        raise UnusableRequirements(cause, _install_or("name a file for pip that has them", path))
    for top in path.parent.parents:
        members = table_in(text_of(top / PROJECT), "tool", "uv", "workspace").get("members")
        if isinstance(members, list) and any(path.parent.match(f"{top}/{one}") for one in members):
            raise UnusableRequirements("it is part of a workspace", f"name {top / PROJECT}")
    remedies = (
        (table_in(project, "tool", "uv"), "run `uv lock`"),
        (table_in(text_of(path.with_name("uv.toml"))), "run `uv lock`"),
        (table_in(project, "tool", "poetry"), _EXPORT_POETRY),
        (table_in(project, "tool", "pdm"), "name the file that `pdm export -o FILE` writes"),
    )
    for settings, remedy in remedies:
        for key in settings:
            if re.search(_CHOOSES_PACKAGES, key):
                cause = f"it has no {LOCK}, so the setting `{key}` would be ignored"
                raise UnusableRequirements(cause, remedy)


def _install_or(remedy: str, project: Path) -> str:
    return f"{_USE_INSTALL}, or {remedy}" if is_package(project.parent) else remedy


def _outdated_packages(project: Path, variables: Container[str]) -> tuple[str, ...] | None:
    try:
        from cluster_reconciler.actors.shapes.checks.uv_lock import outdated_packages  # noqa: PLC0415  # slow
    except ModuleNotFoundError as error:
        if cause := extras.missing_dependency(error):
            raise UnusableRequirements(cause, extras.reinstall_advice()) from None
        raise

    settings = table_in(text_of(project.with_name("uv.toml")))
    no_sources = _NO_SOURCES in variables or bool(settings.get("no-sources"))
    texts = text_of(project), text_of(project.with_name(LOCK))
    for folder in entries.source_folders(str(project)):
        member = folder.entry, text_of(project.parent / folder.entry / PROJECT)
        if names := outdated_packages(*texts, no_sources=True, member=member):
            return tuple(f"{name} (of {folder.entry})" for name in names)
    return outdated_packages(*texts, no_sources=no_sources)


def notices_on_lock(file: str, variables: Container[str]) -> Iterator[str]:
    """Yield a notice if the file is a project whose lock may be outdated without a refusal."""
    if entries.has_lock(file) and _outdated_packages(Path(file), variables) is None:
        yield f"{LOCK} cannot be compared with {PROJECT}; check both with `uv lock --check`"


def notices_on_lines(lines: list[str], code_folder: str) -> Iterator[str]:
    """Yield a notice for each kind of doubtful line.  `code_folder` is the job's, if it has one."""
    unpinned: list[str] = []
    missing: list[str] = []
    for line in lines:
        if url := re.search(_GIT_URL, line):
            if code_folder and _is_code_in(Path(code_folder), line, url["path"]):
                cause = f"{_shown(line)} installs this project from Git, without your edits"
                yield f"{cause}; {OWN_CODE}"
            elif not re.fullmatch(_PINNED, url["revision"] or ""):
                unpinned.append(_shown(line))
        elif local := re.search(r"\bfile://(/[^\s#;\[]*)", line):
            path = unquote(local[1])
            if "${" not in path and not os.path.exists(path):
                missing.append(_shown(line))
    if unpinned:
        cause = f"each host keeps the commit that it first gets for {some(unpinned, 2)}"
        yield f"{cause}; pin one, as in git+URL@COMMIT"
    if missing:
        cause = f"this machine lacks the path in {some(missing, 2)}"
        remedy = "write the file with `pip list --format=freeze`, or name an environment.yml"
        yield f"{cause}; if the hosts lack it too, {remedy}"


def notices_on_command(command: str) -> Iterator[str]:
    """Yield a notice if a shell command plainly switches to another Python."""
    if match := re.search(_OTHER_PYTHON, command):
        yield (
            f"`{match[1]}` puts another Python's packages before the environment's; remove it, "
            "and if you need that Python, set env.CLUSTER_RECONCILER_PYTHON to its full path"
        )


def _is_code_in(folder: Path, line: str, url_path: str) -> bool:
    """Return whether the folder has the source of the package that a line takes from Git."""
    repository = url_path.strip("/").removesuffix(".git")
    remote = rf"\[remote [^\[]*[:/]{re.escape(repository)}(\.git)?/?\n"
    if re.search(remote, text_of(folder / ".git/config")):
        return True
    named = re.search(r"[#&]egg=([\w.-]+)", line) or re.match(r"([\w.-]+)(\[.*\])? *@", line)
    name = _as_module(named[1] if named else os.path.basename(repository))
    if name == _as_module(str(table_in(text_of(folder / PROJECT), "project").get("name"))):
        return True
    return any(os.path.exists(top / name / "__init__.py") for top in (folder, folder / "src"))


def _as_module(name: str) -> str:
    return re.sub(r"[-_.]+", "_", name).lower()


def _shown(line: str) -> str:
    """Quote a line without the login and query of its URL, which may be secret."""
    return "`" + re.sub(r"(?<=://)[^\s/]*@|\?[^\s#]*", "", line) + "`"
