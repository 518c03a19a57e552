"""Lets a call obey the `execution_whitelist` that Hydra has in force in the script.

The list only refuses targets, so it is in no key.  That is also why the launcher does not pass it
on itself: the launcher's file is in the key of each of its jobs, and an edit would repeat them all.
"""

import sys
from collections.abc import Callable
from functools import partial

_LAUNCHER = "hydra_plugins.cluster_reconciler_launcher"


def with_hydra_whitelist(function: Callable[..., object]) -> Callable[..., object]:
    """Wrap `function` so that it obeys Hydra's active `execution_whitelist`, if there is one."""
    # Look up the module in which Hydra 1.4 keeps its whitelist.  If that module is not loaded, no
    # whitelist is active.
    policy = sys.modules.get("hydra._internal.execution_policy")
    is_job = getattr(function, "__module__", None) == _LAUNCHER
    if policy is None or not (is_job or hasattr(policy, "_get_active_execution_whitelist")):
        return function
    # Use a private getter, because Hydra has no public one.  If Hydra removes the getter, jobs of
    # the Hydra launcher fail here on purpose, instead of running without the whitelist.
    if (whitelist := policy._get_active_execution_whitelist()) is None:
        return function
    allowing = policy.execution_whitelist

    # Keep this wrapper nested.  It is then pickled with its code, so the node can run it without
    # cluster-reconciler installed.
    def guarded(*args: object, **kwargs: object) -> object:
        # For a job of the Hydra launcher, also put the whitelist into `HydraContext`.  Hydra's
        # `run_job` replaces the active whitelist with the one from that context.
        if is_job:
            scope = function.__globals__
            scope["HydraContext"] = partial(scope["HydraContext"], execution_whitelist=whitelist)
        with allowing(whitelist):
            return function(*args, **kwargs)

    return guarded
