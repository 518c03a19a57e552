"""Makes a node's Pythons import its copy, where an editable install or PYTHONPATH leads to the
original folder.

A `sitecustomize` does that, because only Python itself knows which environment a command uses, and
where that environment's import hooks lead.
"""

from __future__ import annotations

import os

from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.node.machine import IMPORT_HOOK_FILE, with_import_hook

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cluster_reconciler.executors.node.keeper.command import Shell
    from cluster_reconciler.executors.node.protocol import Spec

_HOOK = """
import os, sys
from importlib.machinery import PathFinder, SourceFileLoader

NOTE = "[cluster-reconciler] the copy lacks {}, so {} is imported from {}, with your later edits"
NOTE += '; to prevent that, set install = "."\\n'

def moved(paths, old, new):
    try:
        real = [os.path.realpath(p) + "/" for p in map(str, paths) if "/lib/python" not in p]
    except OSError:  # The current folder was deleted.
        return moved([p for p in map(str, paths) if p[:1] == "/"], old, new)
    return [(new + path[len(old):])[:-1] for path in real if path.startswith(old + "/")]

def lacked_binary(package):
    for folder, folders, files in os.walk(package):
        folders[:] = [name for name in folders if not name.startswith((".", "__pycache__"))]
        binaries = (f"{folder}/{n}" for n in files if n.endswith((".so", ".dylib")) or ".so." in n)
        for path in binaries:
            if not os.path.exists(COPY + path[len(ORIGINAL):]):
                return path

class CopyFinder:
    not_copied = ()  # the prefixes of the modules that stay in the original

    def find_usual(self, name, path, target=None):
        later = sys.meta_path[sys.meta_path.index(self) + 1:]
        specs = (one.find_spec(name, path, target) for one in later if hasattr(one, "find_spec"))
        return next(filter(None, specs), None)

    def is_installed(self, name):
        spec = self.find_usual(name, [path for path in sys.path if not moved([path], COPY, COPY)])
        return spec and not moved([spec.origin or "/"], COPY, COPY)

    def find_spec(self, name, path=None, target=None):
        spec = self.find_usual(name, path, target)
        if name.startswith(self.not_copied):
            return spec
        if not (spec and spec.origin):
            # The original may have lost the module since it was copied.  The copy lacks generated
            # modules that Git ignores, such as `_version.py`.
            folders = moved(path or sys.path, ORIGINAL, COPY)
            generated = [] if spec else moved(path or (), COPY, ORIGINAL)
            if generated and self.is_installed(name.partition(".")[0]):
                folders += generated
            other = PathFinder.find_spec(name, folders)
            return other if other and (other.origin or path and not spec) else spec
        copies = moved([spec.origin], ORIGINAL, COPY) if spec.has_location else []
        if copies and os.path.isfile(copies[0]):
            folders = spec.submodule_search_locations or ()
            # Build tools with their own loaders keep the compiled files in another folder.
            is_plain = type(spec.loader) is SourceFileLoader and len(folders) < 2
            binary = is_plain and folders and lacked_binary(os.path.realpath(folders[0]))
            if is_plain and not binary:
                from importlib.util import spec_from_file_location
                return spec_from_file_location(name, copies[0])
            self.not_copied += (name + ".",)
            if folders and sys.stderr:
                sys.stderr.write(NOTE.format(binary or "compiled files", name, ORIGINAL))
        return spec

if os.environ.get("CLUSTER_RECONCILER_IMPORTS") != "original":
    sys.meta_path.insert(0, CopyFinder())
# Run the `sitecustomize` that this one hides.
sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
this = sys.modules.pop(__name__)
try:
    import sitecustomize
except ImportError as error:
    sys.modules[__name__] = this
    if error.name != __name__:
        raise
"""


def redirect_imports(shell: Shell, spec: Spec) -> None:
    """Give the node's commands the hook, if its machine has the original.  Raises OSError."""
    if os.path.isdir(spec.get("original", "")):
        shell.original = os.path.realpath(spec["original"])
        text = f"ORIGINAL, COPY = {shell.original!a}, {os.path.realpath(shell.directory)!a}{_HOOK}"
        write_atomically(f"{spec['folder']}/{IMPORT_HOOK_FILE}", text.encode())
        shell.env = with_import_hook(shell.env, spec["folder"])
