"""Runs nodes as jobs of a Slurm cluster.  Read `machines.py` first.

    machines.py    the provider: submits, lists and cancels jobs; has the batch script
    gangs.py       gets the members of a gang one job, and ends it for all
    allocations.py the tags, batch script and machines of such a job
    request.py     the options of `sbatch` for a group
    partitions.py  the cluster's own name for a GPU model
    jobs.py        what a line of `squeue` says about a machine
    records.py     recognises a job whose comment or name has been changed
    clients.py     runs Slurm's commands, and says what their failures mean
    chain.py       the jobs that run the reconciler itself
    builds.py      builds environments on the login node
    diagnosis.py   the checks of `doctor`

The provider is imported when it is first used, because checking a shape file does not need it.
"""

lazy from cluster_reconciler.executors.providers.slurm.machines import SlurmProvider

__all__ = ["SlurmProvider"]
