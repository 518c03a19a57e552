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

from cluster_reconciler.executors.node.environments.installer import text_of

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
    """Return whether only pip does what the files and the settings ask for."""
    if has_option(files, _REFUSED_BY_UV):
        return True
    if installer := configured(flags):
        return installer == "pip"
    return has_option(files, _IGNORED_BY_UV)


def has_option(files: dict[str, bytes], option: str) -> bool:
    """Return whether a requirements file has an option that matches this pattern."""
    texts = (content.decode() for path, content in files.items() if "/" not in path)
    return any(re.search(rf"(?<!\S)({option})[\s=]", text) for text in texts)


def settings_for_pip(flags: str) -> dict[str, str]:
    """Return the variables that give uv's sources and constraints to pip, where pip must run."""
    of_group = flags.split(",")
    names = [*os.environ] if configured(flags) == "uv" else of_group
    settings = {}
    for of_pip, of_uv in _COUNTERPARTS.items():
        values = [value for name in of_uv if name in names for value in _values_of(name)]
        present = os.environ.get(of_pip, "").split()
        if of_pip in of_group or {*values} <= {*present}:
            continue
        settings[of_pip] = values[0] if of_pip == "PIP_INDEX_URL" else " ".join(values + present)
    if "install" in of_group:  # Other groups keep the sources that earlier releases gave them.
        settings = {**_sources_of_site(flags), **settings}
        if "UV_OFFLINE" in of_group:
            settings.update(offline_for_pip())
    return settings


def offline_for_pip() -> dict[str, str]:
    """Return the variable that keeps pip from the indexes, if uv is told to stay offline."""
    is_offline = os.environ.get("UV_OFFLINE", "").lower() in {"1", "true", "yes", "on"}
    return {"PIP_NO_INDEX": "1"} if is_offline else {}


def _sources_of_site(flags: str) -> dict[str, str]:
    """Return the sources of this Python's pip, if that of a new environment would miss some."""
    if configured(flags) != "pip" or not names_a_source([_SITE_FILE]):
        return {}
    settings = settings_of_pip().items()
    variables = {f"PIP_{name.upper().replace('-', '_')}": text for name, text in settings}
    passed = f"{_PIP_SOURCE}|PIP_(CERT|TRUSTED_HOST)"
    return {name: text for name, text in variables.items() if re.fullmatch(passed, name)}


def can_uv_follow_pip(flags: str) -> bool:
    """Return whether `mirrors.for_uv` can pass on all the settings of pip that count."""
    if configured(flags) == "uv":
        return True
    return all(re.fullmatch(_PASSED_OR_HARMLESS, name) for name in settings_of_pip())


def settings_of_pip() -> dict[str, str]:
    """Return what the files and variables tell `pip install`, by the names of its options."""
    files = RawConfigParser(strict=False)
    try:
        files.read(map(os.path.expanduser, reversed(_files_of_pip())), "utf-8")
    except (Error, UnicodeError):
        return {"unreadable": "1"}
    pairs = [pair for name in ("global", "install") if name in files for pair in files.items(name)]
    pairs += ((name[4:], text) for name, text in os.environ.items() if name.startswith("PIP_"))
    return {name.lower().replace("_", "-"): text for name, text in pairs if text}


def _values_of(variable: str) -> list[str]:
    """Split a variable of uv, and drop the names that it may give to indexes."""
    values = os.environ.get(variable, "").split("," if variable == "UV_FIND_LINKS" else None)
    return [re.sub(r"^[\w.-]+=", "", value) for value in values if value]


def configured(flags: str) -> str | None:
    """Return the installer that has settings.  The group's outrank the host's; uv wins a tie."""
    of_group = flags.split(",")
    files_of_pip = _files_of_pip(as_released="install" not in of_group)
    ranks = (
        (_is_set(UV_SOURCE, of_group), _is_set(_PIP_SOURCE, of_group)),
        (_is_set(_UV_RULE, of_group), _is_set(_PIP_RULE, of_group)),
        (_is_set(UV_SOURCE, os.environ), _is_set(_PIP_SOURCE, os.environ)),
        (names_a_source(files_of_uv()), names_a_source(files_of_pip)),
    )
    for has_uv, has_pip in ranks:
        if has_uv:
            return "uv"
        if has_pip:
            return "pip"
    return None


def _is_set(pattern: str, names: Iterable[str]) -> bool:
    return any(re.fullmatch(pattern, name) and os.environ.get(name) for name in names)


def names_a_source(paths: list[str], pattern: str = _SOURCE_IN_A_FILE) -> bool:
    """Return whether one of these files of settings says where packages come from."""
    return any(re.search(pattern, text_of(os.path.expanduser(path))) for path in paths)


def _files_of_pip(*, as_released: bool = False) -> list[str]:
    """Return pip's files, each before those that it outranks.

    `as_released` gives those by which 0.7.0 chose, so that a file keeps its installer.
    """
    named = os.environ.get("PIP_CONFIG_FILE", "")
    if named == os.devnull:
        return []
    of_macos = "~/Library/Application Support/pip/pip.conf"
    of_user, *of_system = _in_xdg_folders("pip/pip.conf")
    personal = of_user, of_macos, "~/.pip/pip.conf"
    if as_released:
        own = [named, *personal]
    elif os.path.exists(named):
        own = [named, _SITE_FILE]
    else:
        own = [_SITE_FILE, *personal]
    return [*own, "/etc/pip.conf", *reversed(of_system)]


def files_of_uv() -> list[str]:
    """Return the files with uv's settings for the whole host."""
    if named := os.environ.get("UV_CONFIG_FILE"):
        return [named]
    if os.environ.get("UV_NO_CONFIG", "").lower() in {"1", "true"}:
        return []
    return ["/etc/uv/uv.toml", *_in_xdg_folders("uv/uv.toml")]


def _in_xdg_folders(name: str) -> list[str]:
    of_user = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    of_system = os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg"
    return [f"{folder}/{name}" for folder in (of_user, *of_system.split(":"))]
