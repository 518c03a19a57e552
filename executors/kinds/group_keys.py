"""Declares the group settings of all built-in kinds.  Only type checkers import this module."""

from cluster_reconciler.executors.kinds import docker, ec2, kubernetes, process, slurm, ssh, vast


class KindKeys(
    docker.GroupKeys,
    process.GroupKeys,
    slurm.GroupKeys,
    ssh.GroupKeys,
    kubernetes.GroupKeys,
    vast.GroupKeys,
    ec2.GroupKeys,
):
    """All provider-specific group settings, declared so that type checkers accept them as
    arguments of `Group(...)`.
    """
