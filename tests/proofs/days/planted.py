"""Faults to put into the product, one for each law.

The forks of commands and programs inherit them, but a background reconciler does not.  Planting
raises an error if the target has moved.
"""

import shutil
from pkgutil import resolve_name
from unittest.mock import patch

from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import CommandChanged, Stale


def _only_labelled(identify, *arguments):
    return [held for held in identify(*arguments) if held.labelled_as]


def _nothing(*_):
    return ()


def _delete(_move, folder, *_):
    shutil.rmtree(folder)
    return ""


def _keep_old_commands(is_due, verdict, mode, *arguments):
    is_kept = isinstance(verdict, Stale) and CommandChanged() in verdict.reasons
    return is_due(verdict, Mode.RESUME if is_kept else mode, *arguments)


def _no_findings(_add, status, _judged):
    return status


def _none(*_):
    return None


def _one(*_):
    return 1


FAULTS = {
    "copies": ("actors.results.records.reader.Records._match_folder_versions", _only_labelled),
    "steps": ("messages.freshness._CurrentSources._changed_upstream_steps", _nothing),
    "overwrite": ("executors.providers.common.outputs.move_to_earlier", _delete),
    "commands": ("messages.freshness.needs_run_for_own_sake", _keep_old_commands),
    "dashboard": ("actors.interfaces.dashboard.runs._merge_staleness_check", _no_findings),
    "spoiled": ("executors.providers.process.working_folder.file_guard_for", _none),
    "empty": ("messages.lifecycle.Lifecycle.lacking", _nothing),
    "no-limit": ("decider.lives.groups.max_failures_of", _none),
    "low-limit": ("decider.lives.groups.max_failures_of", _one),
}
"""The function that each fault replaces, and the replacement, which gets the original first."""


def planted(name):
    """Return the patch of a fault."""
    path, fault = FAULTS[name]
    target = f"cluster_reconciler.{path}"
    original = resolve_name(target)
    return patch(target, lambda *arguments: fault(original, *arguments))
