"""Asks a host, for `doctor`, whether it has or can get the installers of the groups' packages."""

import re
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from cluster_reconciler.executors import requirements
from cluster_reconciler.executors.node.environments.probe import CHECK_S, MARK
from cluster_reconciler.executors.node.keeper.python_environment import PYTHON_VARIABLE
from cluster_reconciler.executors.node.protocol import Environment, Spec
from cluster_reconciler.executors.providers.common.keeper_program import environment_program
from cluster_reconciler.executors.providers.common.node_spec import build_spec
from cluster_reconciler.executors.redaction.secret_references import ReferenceUnresolved, mask
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import RunNodeGroupSpec

ANSWER_S = CHECK_S + 5


class InstallerCheck:
    """The question for one host.  It is false if none of the groups has an environment."""

    def __init__(self, groups: Iterable[RunNodeGroupSpec]) -> None:
        self._specs: dict[str, Spec] = {}
        for group in groups:
            if group.boot.lifecycle and group.boot.lifecycle.environment_digest:
                with suppress(ReferenceUnresolved):  # Another check reports it.
                    self._specs[group.group_id] = build_spec(group.boot)

    def __bool__(self) -> bool:
        return bool(self._specs)

    def program(self, state_dir: str, python: str = "") -> str:
        """Return the input for a Python that has `keeper_program.ARGUMENTS`.  It holds secrets."""
        groups = [
            {
                "needed": _needed(spec["environment"]),
                "python": spec["env"].get(PYTHON_VARIABLE) or python,
                "shell": spec.get("shell", ["/bin/sh"]),
                "env": spec["env"],
            }
            for spec in self._specs.values()
        ]
        arguments = environment_program("probe", "check"), state_dir, groups
        source = f"import sys; sys.argv[1:] = {arguments!a}{environment_program('probe', 'survey')}"
        return f"{source!a}\n"

    def findings(self, output: str, host: str) -> list[Finding]:
        """Return a finding for each group, from what the program has printed."""
        answer = re.search(rf"(?m)^{MARK}(.*)\n", output)
        if not answer:
            return [Finding("installer", "warning", f"{host} has not answered", "try again")]
        verdicts = zip(self._specs.items(), msgspec.json.decode(answer[1]), strict=True)
        return [
            Finding(
                f"installer of {name}", level, f"on {host}, {mask(text, spec['secrets'])}", advice
            )
            for (name, spec), (level, text, advice) in verdicts
        ]


def _needed(environment: Environment) -> str:
    if environment["name"].endswith(requirements.CONDA_SUFFIXES):
        return "micromamba"
    if environment["name"] == requirements.PROJECT:
        return "uv"
    return "pip"  # It also serves `install`, if uv cannot be had.
