"""Lets a call obey the `execution_whitelist` that Hydra has in force in the script.

The list only refuses targets, so it is in no key.  That is also why the launcher does not pass it
on itself: the launcher's file is in the key of each of its jobs, and an edit would repeat them all.
"""

import sys
from collections.abc import Callable
from functools import partial

_LAUNCHER = "hydra_plugins.cluster_reconciler_launcher"


def with_whitelist(function: Callable[..., object]) -> Callable[..., object]:
    """Return `function`, or one that calls it under the present whitelist if there is one."""
    policy = sys.modules.get("hydra._internal.execution_policy")  # Hydra 1.4 has it.
    is_job = getattr(function, "__module__", None) == _LAUNCHER
    if policy is None or not (is_job or hasattr(policy, "_get_active_execution_whitelist")):
        return function
    # Hydra has no public way to ask.  If a release drops this one, a job fails and does not run.
    if (whitelist := policy._get_active_execution_whitelist()) is None:
        return function
    allowing = policy.execution_whitelist

    # A nested function is pickled with its code, so the node does not need this package.
    def guarded(*args: object, **kwargs: object) -> object:
        if is_job:  # Hydra's `run_job` replaces the whitelist with that of the job's context.
            scope = function.__globals__
            scope["HydraContext"] = partial(scope["HydraContext"], execution_whitelist=whitelist)
        with allowing(whitelist):
            return function(*args, **kwargs)

    return guarded
