"""Adds the two folders to the wheel that are installed outside `cluster_reconciler.actors`.

pyproject.toml cannot say this.  Its `force-include` would also copy them into an editable install,
where the copies would hide the links in this folder.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

MOVED = {
    "actors/front": "cluster_reconciler",
    "actors/hydra_plugins": "hydra_plugins",  # A namespace that all plug-ins of Hydra share.
}


class WheelHook(BuildHookInterface):
    """Hatchling runs this before it builds a wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the folders, or for an editable install check that the links lead to the code."""
        if version != "editable":
            build_data["force_include"].update(MOVED)
        elif not Path(self.root, ".src/cluster_reconciler/actors").is_dir():
            raise SystemExit(
                "An editable install needs the symbolic links in .src/, which this copy of the "
                "project lacks. Install it without -e, or from a Git clone."
            )
