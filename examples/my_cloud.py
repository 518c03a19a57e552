"""A plug-in for a fictional cloud that is managed with the `mycloud` command."""

import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

from cluster_reconciler import CommandAddress, DesiredNodeShape, Machine, ProviderError


class Machines:
    """The constructor receives the keys of the provider's table in the shape file."""

    def __init__(self, token: str, region: str = "north") -> None:
        self._env = {**os.environ, "MYCLOUD_TOKEN": token, "MYCLOUD_REGION": region}

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Create one machine and return its id."""
        answer = self._ask("create", name, shape.image, json.dumps(dict(tags)))
        if "refused" in answer:
            raise ProviderError(answer["refused"])  # Nothing was created.
        return str(answer["id"])

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """Return the machines that have all these tags."""
        return [
            Machine(each["id"], each["name"], each["tags"], alive=each["state"] != "stopped")
            for each in self._ask("list")["machines"]
            if tags.items() <= each["tags"].items()
        ]

    def address(self, machine: str) -> CommandAddress | None:
        """Return how to run a command on the machine, or None while it is booting."""
        found = self._ask("show", machine)
        if found["state"] != "running":
            return None
        return CommandAddress(("mycloud", "exec", machine, "--"), peer_host=found["ip"])

    def destroy(self, machine: str) -> bool:
        """Request deletion, and return whether the machine is gone."""
        return bool(self._ask("delete", machine)["state"] == "gone")

    def _ask(self, *words: str) -> dict[str, Any]:
        command = "mycloud", *words
        done = subprocess.run(command, env=self._env, capture_output=True, timeout=60, check=False)
        if done.returncode:
            raise RuntimeError(done.stderr.decode().strip())
        return dict(json.loads(done.stdout))
