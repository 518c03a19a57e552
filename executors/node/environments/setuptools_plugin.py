"""Has setuptools build a package as if the node's folder held only a fresh copy of the code.

That folder also has inputs and results, which the discovery of a flat layout takes for packages.
Settings cannot exclude them without turning discovery off, so the build gets a plugin.
"""

from __future__ import annotations

import os
from pathlib import Path

PLUGIN_VARIABLE = "CLUSTER_RECONCILER_BUILD_PLUGIN"
"""Names the plugin's folder for the environment's hook, since pip resets a build's PYTHONPATH."""
_NAME = "cluster_reconciler_build"
_CODE = """\
import os, sys

def adjust(distribution):
    discovery = sys.modules.get("setuptools.discovery")
    if discovery and os.path.samefile(".", {folder!a}):  # A tool may be built on the way.
        discovery.FlatLayoutPackageFinder.DEFAULT_EXCLUDE += {packages!a}
        discovery.FlatLayoutModuleFinder.DEFAULT_EXCLUDE += {modules!a}
        # A copied extension may seem newer than the one just compiled, by another clock.
        distribution.get_option_dict("build_ext")["force"] = __name__, "1"
"""


def write_plugin(folder: str, copied: set[str]) -> dict[str, str]:
    """Write a setuptools plugin that keeps package discovery from seeing files other than the
    user's code.  Return the environment variables that activate the plugin.

    The plugin goes into the current folder.  `copied` names the uploaded code in the package's
    `folder`.  If it is empty, no files are hidden.
    """
    others = sorted(set(os.listdir(folder)) - copied) if copied else []
    packages = tuple(name + end for name in others if name.isidentifier() for end in ("", ".*"))
    modules = tuple(name[:-3] for name in others if name.endswith(".py"))
    plugin = Path(f"plugin-{os.urandom(4).hex()}").absolute()
    about = plugin / f"{_NAME}-1.dist-info"
    about.mkdir(parents=True)
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {_NAME}\nVersion: 1\n")
    hook = f"[setuptools.finalize_distribution_options]\n{_NAME} = {_NAME}:adjust\n"
    (about / "entry_points.txt").write_text(hook)
    code = _CODE.format(folder=folder, packages=packages, modules=modules)
    (plugin / f"{_NAME}.py").write_text(code)
    return {"PYTHONPATH": str(plugin), PLUGIN_VARIABLE: str(plugin)}
