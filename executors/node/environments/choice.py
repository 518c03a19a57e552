"""Chooses between pip and uv for a requirements file.

Each ignores the other's settings, so the wrong one would install a public package in place of the
private one of that name.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from configparser import Error, RawConfigParser

from cluster_reconciler.executors.node.environments.installer import read_text_or_empty

_PIP_SOURCE = r"PIP_((EXTRA_)?INDEX_URL|FIND_LINKS|NO_INDEX)"
UV_SOURCE = r"UV_((EXTRA_)?INDEX_URL|(DEFAULT_)?INDEX|FIND_LINKS)"
_PIP_RULE = r"PIP_(CONFIG_FILE|CONSTRAINT|PRE|NO_DEPS|\w+_BINARY)"
_UV_RULE = (
    r"UV_(CONFIG_FILE|CONSTRAINT|OVERRIDE|PRERELEASE|RESOLUTION|EXCLUDE_NEWER|INDEX_STRATEGY"
    r"|TORCH_BACKEND)"
)
_SOURCE_IN_A_FILE = (
    r"(?mi)^\s*(\[\[(tool\.uv\.)?(pip\.)?index\]\]"
    r"|(pip\.)?((extra.)?index(.url)?|find.links|no.index)\s*[=:](?!\s*false))"
)
_REFUSED_BY_UV = r"-e\S*|--(editable|config-settings|global-option|all-releases|only-final)"
_IGNORED_BY_UV = r"--(pre|prefer-binary|require-hashes|trusted-host|use-feature)"
_PASSED_OR_HARMLESS = (
    r"(extra-)?index-url|find-links|cert|constraint|config-file|(default-)?timeout|retries|user"
    r"|(no-)?cache-dir|disable-pip-version-check|root-user-action|break-system-packages|no-input"
    r"|progress-bar|quiet|verbose|no-color|no-warn-.*|require-v(irtual)?env|trusted-host"
)
_SITE_FILE = f"{sys.prefix}/pip.conf"
_COUNTERPARTS = {
    "PIP_INDEX_URL": ("UV_DEFAULT_INDEX", "UV_INDEX_URL"),
    "PIP_EXTRA_INDEX_URL": ("UV_INDEX", "UV_EXTRA_INDEX_URL"),
    "PIP_FIND_LINKS": ("UV_FIND_LINKS",),
    "PIP_CONSTRAINT": ("UV_CONSTRAINT",),
}


def needs_pip(files: dict[str, bytes], flags: str) -> bool:
    """Return whether the requirements files or the user's settings need pip instead of uv."""
    if requirements_have_option(files, _REFUSED_BY_UV):
        return True
    if installer := configured_installer(flags):
        return installer == "pip"
    return requirements_have_option(files, _IGNORED_BY_UV)


def requirements_have_option(files: dict[str, bytes], option: str) -> bool:
    """Return whether a requirements file has an option that matches this pattern."""
    texts = (content.decode() for path, content in files.items() if "/" not in path)
    return any(re.search(rf"(?<!\S)({option})[\s=]", text) for text in texts)


def pip_variables_from_uv(flags: str) -> dict[str, str]:
    """Return `PIP_*` variables that give pip the package indexes and constraints set for uv."""
    of_group = flags.split(",")
    names = [*os.environ] if configured_installer(flags) == "uv" else of_group
    settings = {}
    for of_pip, of_uv in _COUNTERPARTS.items():
        values = [value for name in of_uv if name in names for value in _split_uv_variable(name)]
        present = os.environ.get(of_pip, "").split()
        if of_pip in of_group or {*values} <= {*present}:
            continue
        settings[of_pip] = values[0] if of_pip == "PIP_INDEX_URL" else " ".join(values + present)
    # Only groups with the key `install` get the settings below.  Other groups must keep getting the
    # same packages as in earlier releases.
    if "install" in of_group:
        # Add the package indexes from this Python installation's own `pip.conf`.
        settings = {**_sources_from_site_config(flags), **settings}
        if "UV_OFFLINE" in of_group:
            settings.update(pip_offline_variables())
    return settings


def pip_offline_variables() -> dict[str, str]:
    """Return the variables that make pip work offline if UV_OFFLINE is on, and otherwise {}."""
    is_offline = os.environ.get("UV_OFFLINE", "").lower() in {"1", "true", "yes", "on"}
    return {"PIP_NO_INDEX": "1"} if is_offline else {}


def _sources_from_site_config(flags: str) -> dict[str, str]:
    """Return `PIP_*` variables for the package indexes, if this Python's `pip.conf` names one.

    The pip of a new environment would not read that file.
    """
    if configured_installer(flags) != "pip" or not configures_package_source([_SITE_FILE]):
        return {}
    settings = read_pip_settings().items()
    variables = {f"PIP_{name.upper().replace('-', '_')}": text for name, text in settings}
    passed = f"{_PIP_SOURCE}|PIP_(CERT|TRUSTED_HOST)"
    return {name: text for name, text in variables.items() if re.fullmatch(passed, name)}


def can_uv_use_pip_settings(flags: str) -> bool:
    """Return whether all of pip's relevant settings can be translated into variables for uv."""
    if configured_installer(flags) == "uv":
        return True
    return all(re.fullmatch(_PASSED_OR_HARMLESS, name) for name in read_pip_settings())


def read_pip_settings() -> dict[str, str]:
    """Return the options for `pip install` from pip's configuration files and `PIP_*` variables."""
    files = RawConfigParser(strict=False)
    try:
        files.read(map(os.path.expanduser, reversed(_pip_config_files())), "utf-8")
    except (Error, UnicodeError):
        return {"unreadable": "1"}
    pairs = [pair for name in ("global", "install") if name in files for pair in files.items(name)]
    pairs += ((name[4:], text) for name, text in os.environ.items() if name.startswith("PIP_"))
    return {name.lower().replace("_", "-"): text for name, text in pairs if text}


def _split_uv_variable(variable: str) -> list[str]:
    """Return the values listed in one of uv's environment variables, without `NAME=` prefixes."""
    values = os.environ.get(variable, "").split("," if variable == "UV_FIND_LINKS" else None)
    return [re.sub(r"^[\w.-]+=", "", value) for value in values if value]


def configured_installer(flags: str) -> str | None:
    """Return "uv" or "pip", whichever the user has configured, or None if neither.

    The group's settings take priority over the host's.  At equal priority, uv is chosen.
    """
    of_group = flags.split(",")
    files_of_pip = _pip_config_files(as_released="install" not in of_group)
    ranks = (
        (
            _has_matching_variable(UV_SOURCE, of_group),
            _has_matching_variable(_PIP_SOURCE, of_group),
        ),
        (_has_matching_variable(_UV_RULE, of_group), _has_matching_variable(_PIP_RULE, of_group)),
        (
            _has_matching_variable(UV_SOURCE, os.environ),
            _has_matching_variable(_PIP_SOURCE, os.environ),
        ),
        (configures_package_source(uv_config_files()), configures_package_source(files_of_pip)),
    )
    for has_uv, has_pip in ranks:
        if has_uv:
            return "uv"
        if has_pip:
            return "pip"
    return None


def _has_matching_variable(pattern: str, names: Iterable[str]) -> bool:
    """Return whether a non-empty environment variable in `names` has a name matching `pattern`."""
    return any(re.fullmatch(pattern, name) and os.environ.get(name) for name in names)


def configures_package_source(paths: list[str], pattern: str = _SOURCE_IN_A_FILE) -> bool:
    """Return whether any of these configuration files sets a package source, such as an index."""
    return any(re.search(pattern, read_text_or_empty(os.path.expanduser(path))) for path in paths)


def _pip_config_files(*, as_released: bool = False) -> list[str]:
    """Return the paths of pip's configuration files, the highest priority first.

    With `as_released`, return the files that release 0.7.0 read to choose between pip and uv, so
    that existing projects keep their installer.
    """
    named = os.environ.get("PIP_CONFIG_FILE", "")
    if named == os.devnull:
        return []
    of_macos = "~/Library/Application Support/pip/pip.conf"
    of_user, *of_system = _xdg_config_paths("pip/pip.conf")
    personal = of_user, of_macos, "~/.pip/pip.conf"
    if as_released:
        own = [named, *personal]
    elif os.path.exists(named):
        own = [named, _SITE_FILE]
    else:
        own = [_SITE_FILE, *personal]
    return [*own, "/etc/pip.conf", *reversed(of_system)]


def uv_config_files() -> list[str]:
    """Return the files with uv's settings for the whole host."""
    if named := os.environ.get("UV_CONFIG_FILE"):
        return [named]
    if os.environ.get("UV_NO_CONFIG", "").lower() in {"1", "true"}:
        return []
    return ["/etc/uv/uv.toml", *_xdg_config_paths("uv/uv.toml")]


def _xdg_config_paths(name: str) -> list[str]:
    of_user = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    of_system = os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg"
    return [f"{folder}/{name}" for folder in (of_user, *of_system.split(":"))]
