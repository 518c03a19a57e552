"""Runs nodes in pods, through the user's kubectl.  Read `machines.py` first.

    machines.py    the provider: creates, lists and deletes pods; the checks of `doctor`
    kubeconfig.py  which cluster and namespace are meant
    manifest.py    the pod of a node, from its group's keys and template.py, with labels for GPUs
    jobs.py        the Job around a pod, with `wrap_in_job`
    states.py      why a pod waits or has ended, and the limit for its start
    kubectl.py     the calls, and what their errors mean

The provider is imported when it is first used, because checking a shape file does not need it.
"""

lazy from cluster_reconciler.executors.providers.kubernetes.machines import KubernetesProvider

__all__ = ["KubernetesProvider"]
