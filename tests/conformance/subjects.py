"""The process and the memory provider, as subjects of the laws."""

from cluster_reconciler import ProcessProvider
from cluster_reconciler.executors.conformance import Subject
from cluster_reconciler.executors.providers.memory import MemoryProvider


def process(folder):
    return Subject(lambda: ProcessProvider(folder, join_after=0.02), time_limit=30, quiet_time=0.2)


def memory():
    world = MemoryProvider().world

    def make():
        provider = MemoryProvider()
        # By default it makes a second machine, to show a reconciler that creates twice.
        provider.world, provider.idempotent = world, True
        return provider

    return Subject(make, runs_commands=False)
