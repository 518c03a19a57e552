"""Finds the reasons why `requirements` would give a job other software than its user means.

These checks are not the reader's, because a file that fails them must keep its digest: a stored
run may be using it.
"""

import os
import re
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path as KeyPath
from cluster_reconciler.executors.own_packages import entries
from cluster_reconciler.executors.own_packages.declared import read_text_or_empty, toml_table
from cluster_reconciler.executors.own_packages.layout import is_package
from cluster_reconciler.executors.providers import extras
from cluster_reconciler.executors.sources import requirements
from cluster_reconciler.executors.sources.requirements import (
    LOCK,
    PROJECT,
    WITHOUT_INSTALL,
    UnusableRequirements,
)
from cluster_reconciler.executors.support.shell_code import blank_text
from cluster_reconciler.executors.support.text import join_first_few, printable
lazy from cluster_reconciler.actors.runs.shape_files.checks import uv_lock

_EXPORT_POETRY = (
    "run `poetry export --without-hashes -o requirements.txt`, which needs poetry-plugin-export, "
    "and name that file"
)
_INSTEAD_OF = {
    LOCK: f"name the {PROJECT} beside it",
    "poetry.lock": _EXPORT_POETRY,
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
_MAKES_ENVIRONMENT = (
    r"-m venv\b|\bvirtualenv\b|\buv (?:venv|sync)\b|\b(?:conda|\w*mamba)(?: env)? create\b"
)
_MAY_INSTALL = r"install|\bsync\b|\bmake\b|\bsetup\.py\b|\.(?:ba)?sh\b"


class Finding(NamedTuple):
    """A reason why a job may get other software than its user means."""

    text: str
    is_hazard: bool = False
    """Whether that is probable.  Otherwise the finding is only a notice."""


def add_findings(document: Document, path: KeyPath, findings: Iterable[Finding]) -> None:
    """Report each finding at the key `path`, as a hazard or a notice."""
    for text, is_hazard in findings:
        document.add_hazard_if(is_hazard, path, HazardName.WRONG_SOFTWARE, printable(text))


def may_install(setup: str) -> bool:
    """Return whether `setup` may install packages, by itself or through a script."""
    return bool(re.search(_MAY_INSTALL, setup))


def makes_own_environment(script: str) -> bool:
    """Return whether shell code creates a Python environment."""
    return bool(re.search(_MAKES_ENVIRONMENT, script))


def read_validated_requirements(
    file: str, variables: Container[str] = (), install: str = 'install = "."'
) -> list[str]:
    """Validate a requirements file, and return its lines for pip.

    `variables` has the names of the variables in the group's `env`.  `install` has the settings
    that would install the file's folder as a package, or is "" if that is impossible.

    Raises UnusableRequirements if nodes would fail to install it, or install the wrong packages.
    """
    path = Path(file)
    instead = install and f"write {install} in place of requirements"
    remedies = _INSTEAD_OF | dict.fromkeys(("setup.py", "setup.cfg"), instead or WITHOUT_INSTALL)
    if path.name in remedies:
        raise UnusableRequirements(
            f"{path.name} is not supported as a `requirements` file", remedies[path.name]
        )
    requirements.require_utf8(file)
    if path.name == PROJECT:
        _check_pyproject(path, variables, instead)
    lines = requirements.pip_requirement_lines(requirements.pack_requirements(file))
    for line in lines:
        if re.match(r"[\w.-]+=\d|@EXPLICIT", line):
            cause = f"{_quote_without_secrets(line)} is in conda's format, which pip cannot read"
            raise UnusableRequirements(
                cause,
                "use pip's NAME==VERSION syntax, or set `requirements` to a conda environment.yml",
            )
    return lines


def _check_pyproject(path: Path, variables: Container[str], instead: str) -> None:
    """Raise UnusableRequirements if uv cannot use this `pyproject.toml` or its lock file."""
    project = read_text_or_empty(path)
    lock = read_text_or_empty(path.with_name(LOCK))
    of_poetry = toml_table(project, "tool", "poetry", "dependencies").keys() - {"python"}
    has_packages = (
        toml_table(project, "project").get("dependencies") or lock.count("[[package]]") > 1
    )
    if of_poetry and not has_packages:
        cause = "the project's dependencies are in [tool.poetry], which uv does not read"
        # `install` alone would ignore the lock, which is a hazard.
        instead = "" if path.with_name("poetry.lock").exists() else instead
        raise UnusableRequirements(cause, _with_install_advice(_EXPORT_POETRY, path, instead))
    if not entries.has_uv_lock(str(path)):
        _check_project_without_lock(path, project, instead)
    elif names := _outdated_packages(path, variables):
        cause = f"{LOCK} is outdated: it does not match {PROJECT} in {join_first_few([*names], 3)}"
        remedy = "run `uv lock`"
        if not _outdated_packages(path, [_NO_SOURCES]):
            remedy += f', or if it was made with --no-sources, set env.{_NO_SOURCES} = "1"'
        raise UnusableRequirements(cause, remedy)


def _check_project_without_lock(path: Path, project: str, instead: str) -> None:
    """Check that a `pyproject.toml` without a `uv.lock` says exactly what to install.

    Raise UnusableRequirements if its `dependencies` are not enough, for example if they are
    `dynamic`.
    """
    dynamic = toml_table(project, "project").get("dynamic")
    if isinstance(dynamic, list) and "dependencies" in dynamic:
        cause = f"the project has no {LOCK}, and its dependencies are `dynamic`"
        raise UnusableRequirements(
            cause, _with_install_advice("name a requirements.txt that lists them", path, instead)
        )
    for top in path.parent.parents:
        members = toml_table(read_text_or_empty(top / PROJECT), "tool", "uv", "workspace").get(
            "members"
        )
        if isinstance(members, list) and any(path.parent.match(f"{top}/{one}") for one in members):
            raise UnusableRequirements(
                "a member of a uv workspace cannot be installed separately", f"name {top / PROJECT}"
            )
    remedies = (
        (toml_table(project, "tool", "uv"), "run `uv lock`"),
        (toml_table(read_text_or_empty(path.with_name("uv.toml"))), "run `uv lock`"),
        (toml_table(project, "tool", "poetry"), _EXPORT_POETRY),
        (toml_table(project, "tool", "pdm"), "name the file that `pdm export -o FILE` writes"),
    )
    for settings, remedy in remedies:
        for key in settings:
            if re.search(_CHOOSES_PACKAGES, key):
                cause = f"the project has no {LOCK}, so the setting `{key}` would be ignored"
                raise UnusableRequirements(cause, remedy)


def _with_install_advice(remedy: str, project: Path, instead: str) -> str:
    """Return `remedy`, preceded by any advice `instead` to use `install` for a Python package."""
    return f"{instead}, or {remedy}" if instead and is_package(project.parent) else remedy


def _outdated_packages(project: Path, variables: Container[str]) -> tuple[str, ...] | None:
    """Return the packages for which `uv.lock` no longer satisfies `pyproject.toml`.

    Return None if the two files cannot be compared.
    """
    try:
        compare = uv_lock.outdated_packages  # The first use imports `packaging`.
    except ModuleNotFoundError as error:
        if cause := extras.missing_dependency_message(error):
            raise UnusableRequirements(cause, extras.reinstall_advice()) from None
        raise

    settings = toml_table(read_text_or_empty(project.with_name("uv.toml")))
    no_sources = _NO_SOURCES in variables or bool(settings.get("no-sources"))
    texts = read_text_or_empty(project), read_text_or_empty(project.with_name(LOCK))
    for folder in entries.local_package_folders(str(project)):
        member = folder.entry, read_text_or_empty(project.parent / folder.entry / PROJECT)
        if names := compare(*texts, no_sources=True, member=member):
            return tuple(f"{name} (of {folder.entry})" for name in names)
    return compare(*texts, no_sources=no_sources)


def notices_on_uncheckable_lock(file: str, variables: Container[str]) -> Iterator[str]:
    """Yield a notice if it cannot be checked whether the project's `uv.lock` is up to date."""
    if entries.has_uv_lock(file) and _outdated_packages(Path(file), variables) is None:
        yield f"{LOCK} cannot be compared with {PROJECT}; check both with `uv lock --check`"


def check_requirement_urls(
    lines: list[str], code_folder: str, install: str, *, hides_edits: bool
) -> Iterator[Finding]:
    """Yield findings about risky Git and `file://` requirements, such as an unpinned commit.

    `code_folder` is the job's `copy` or `workdir` folder, or "".  `install` has the settings that
    would install that folder, or is "".  `hides_edits` says that the command would import an
    installed version of the project in place of that folder's.
    """
    unpinned: list[str] = []
    missing: list[str] = []
    for line in lines:
        if url := re.search(_GIT_URL, line):
            if code_folder and _has_package_source(Path(code_folder), line, url["path"]):
                cause = (
                    f"{_quote_without_secrets(line)} installs this project from Git, "
                    "without your edits"
                )
                remedy = f"write {install}" if install else 'set env.PYTHONPATH = "src" or "."'
                yield Finding(f"{cause}; remove it, and {remedy}", hides_edits)
            elif not re.fullmatch(_PINNED, url["revision"] or ""):
                unpinned.append(_quote_without_secrets(line))
        elif local := re.search(r"\bfile://(/[^\s#;\[]*)", line):
            path = unquote(local[1])
            if "${" not in path and not os.path.exists(path):
                missing.append(_quote_without_secrets(line))
    if unpinned:
        cause = f"each host keeps the commit that it first gets for {join_first_few(unpinned, 2)}"
        yield Finding(f"{cause}; pin one, as in git+URL@COMMIT")
    if missing:
        cause = f"this machine lacks the path in {join_first_few(missing, 2)}"
        remedy = "write the file with `pip list --format=freeze`, or name an environment.yml"
        yield Finding(f"{cause}; if the hosts lack it too, {remedy}")


def find_python_switch(code: str, setup: str, *, stops_at_failure: bool = True) -> Finding | None:
    """Return a finding if shell code plainly switches to another Python.

    That is no hazard if the job makes that environment itself, or if the switch may not happen.
    """
    findings = []
    for match in re.finditer(_OTHER_PYTHON, code):
        before, after = code[: match.start(1)], code[match.end() :].partition("\n")[0]
        is_meant = makes_own_environment(f"{setup}\n{before}") or "CONDA_PREFIX" in after
        is_skipped = not stops_at_failure and _fails_on_node(match[1], before)
        text = (
            f"`{match[1]}` puts another Python's packages before the environment's; remove it, "
            "and if you need that Python, set env.CLUSTER_RECONCILER_PYTHON to its full path"
        )
        findings.append(Finding(text, not (is_meant or is_skipped or is_guarded(before, after))))
    return max(findings, key=lambda each: each.is_hazard, default=None)


def is_guarded(before: str, after: str) -> bool:
    """Return whether the shell command between these texts is conditional, or allowed to fail."""
    before = blank_text(before)
    blocks = len(re.findall(r"\b(?:if|case)\s", before)) - len(
        re.findall(r"\b(?:fi|esac)\b", before)
    )
    line = before.rpartition("\n")[2]
    is_tested = re.search(r"\|\||(?:\]|\b(?:test|command -v|which|type) [^;]*) *&&", line)
    return blocks > 0 or bool(is_tested or re.match(r"[^;]*(?:\|\|(?! *exit)|/dev/null)", after))


def _fails_on_node(switch: str, before: str) -> bool:
    """Return whether a script's `switch` needs a folder or a shell function that nodes lack."""
    if switch.endswith("bin/activate"):
        return not re.search(r"\s[\"']?[/~$]", switch)
    has_conda = re.search(r"conda\.sh|hook|bashrc|profile|\bmodule ", before)
    return switch.startswith(("conda", "mamba", "micromamba")) and not has_conda


def _has_package_source(folder: Path, line: str, url_path: str) -> bool:
    """Return whether `folder` has the source code of the Git requirement in `line`."""
    repository = url_path.strip("/").removesuffix(".git")
    remote = rf"\[remote [^\[]*[:/]{re.escape(repository)}(\.git)?/?\n"
    if re.search(remote, read_text_or_empty(folder / ".git/config")):
        return True
    named = re.search(r"[#&]egg=([\w.-]+)", line) or re.match(r"([\w.-]+)(\[.*\])? *@", line)
    name = _package_to_module_name(named[1] if named else os.path.basename(repository))
    if name == _package_to_module_name(
        str(toml_table(read_text_or_empty(folder / PROJECT), "project").get("name"))
    ):
        return True
    return any(os.path.exists(top / name / "__init__.py") for top in (folder, folder / "src"))


def _package_to_module_name(name: str) -> str:
    """Guess a package's import name, such as `my_tool` for `My-Tool`."""
    return re.sub(r"[-_.]+", "_", name).lower()


def _quote_without_secrets(line: str) -> str:
    """Quote a line without the login and query of its URL, which may be secret."""
    return "`" + re.sub(r"(?<=://)[^\s/]*@|\?[^\s#]*", "", line) + "`"
