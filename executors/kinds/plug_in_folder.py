"""Lets Python import the plug-in modules that lie beside a shape file."""

import os
import shlex
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import machinery
from types import CodeType, ModuleType

from cluster_reconciler.executors.node import trust

_LIKE_TMP = stat.S_ISVTX | stat.S_IWOTH


def make_folder_importable(folder: str) -> None:
    """Let Python import plug-ins from `folder`.

    The folder is searched last, so that a user's `queue.py` cannot replace another module.

    A shared folder such as /tmp stays off `sys.path`.  Anybody could put a module there that some
    library tries to import, in this process or in one that inherits the path.
    """
    if folder in sys.path or any(finder.folder == folder for finder in _trusted_module_finders()):
        return
    with suppress(OSError):
        if os.stat(folder).st_mode & _LIKE_TMP == _LIKE_TMP:
            sys.meta_path.append(_TrustedModuleFinder(folder))
            return
    sys.path.append(folder)


def why_import_refused(module: str | None) -> str:
    """Return why a module in a folder such as /tmp was refused as untrusted, or else ""."""
    return next(
        (
            finder.refusals[module]
            for finder in _trusted_module_finders()
            if module in finder.refusals
        ),
        "",
    )


class _UncachedLoader(machinery.SourceFileLoader):
    """Loads a module from source.  It ignores `__pycache__`, which another user may control."""

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self.get_data(self.path), self.path)


class _TrustedModuleFinder:
    """An import hook for a shared folder such as /tmp, which refuses other users' modules."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.refusals: dict[str | None, str] = {}

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> machinery.ModuleSpec | None:
        """Find a top-level module in the folder.  If it is untrusted, note why and return None."""
        finder = machinery.FileFinder(
            self.folder,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (_UncachedLoader, machinery.SOURCE_SUFFIXES),
        )
        if path is not None or (spec := finder.find_spec(name, target)) is None:
            return None
        [place] = spec.submodule_search_locations or [str(spec.origin)]
        if why := trust.why_file_untrusted(place):
            self.refusals[name] = (
                f"{place} is not imported, because {why}; "
                f"if you trust it, set {trust.VARIABLE}={shlex.quote(place)}"
            )
            return None
        return spec


def _trusted_module_finders() -> list[_TrustedModuleFinder]:
    """Return the installed import hooks that refuse other users' modules in folders like /tmp."""
    return [finder for finder in sys.meta_path if isinstance(finder, _TrustedModuleFinder)]
