"""Declares the group settings of all built-in kinds.  Only type checkers import this module."""

from cluster_reconciler.executors.kinds import docker, ec2, kubernetes, process, slurm, ssh, vast


class KindKeys(
    docker.DockerGroupKeys,
    process.ProcessGroupKeys,
    slurm.SlurmGroupKeys,
    ssh.SshGroupKeys,
    kubernetes.KubernetesGroupKeys,
    vast.VastGroupKeys,
    ec2.Ec2GroupKeys,
):
    """All provider-specific group settings, so that type checkers accept them in `Group(...)`."""
