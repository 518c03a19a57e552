"""A simulated service whose machines boot slowly, and are lost together."""

from datetime import timedelta

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider

BOOT_S = 8 * 60
LEASE_CHECK_S = 30
"""The default of a real cluster."""
DAY_S = 24 * 3600


class Service(SteppingWorld):
    """All settings that are not named have their defaults."""

    def __init__(self, count, boot_s=BOOT_S, settle_time=0, retry=None, **keys):
        def cloud(now):
            provider = MemoryProvider(now=now, settle_time=settle_time)
            provider.endpoint_delay = timedelta(seconds=boot_s)
            return [provider]

        group = Group("w", count=count, command="serve", provider="memory", **keys)
        options = {"providers": cloud, "lease_check": LEASE_CHECK_S, "retry": retry}
        super().__init__(ClusterShape(groups=[group]), **options)
        self.lost = {}

    def converge(self, then_s=600):
        self.run_until(lambda: self.cluster.converged, DAY_S)
        self.run(then_s)
        return self

    def take_back(self, count=None, *, removes=True, reports=True):
        """Remove machines, or report their nodes as lost, or both."""
        for name in sorted(self.ready)[:count]:
            self.lost[name] = identity = self.identity(name)
            if removes:
                self.provider.remove(identity)
            if reports:
                self.lose(name)

    @property
    def replaced(self):
        """The lost nodes that have a new attempt."""
        return {name for name, old in self.lost.items() if self.identity(name) != old}

    def seconds_until_whole(self):
        return self.run_until(
            lambda: self.cluster.converged and self.replaced == self.lost.keys(), DAY_S
        )

    def seconds_until_each_is_replaced(self):
        """When the first, the second and each further lost node gets its new attempt."""
        begun, seconds = self.now, []
        while len(seconds) < len(self.lost):
            self.run_until(lambda: len(self.replaced) > len(seconds), DAY_S)
            seconds += [round((self.now - begun).total_seconds())] * (
                len(self.replaced) - len(seconds)
            )
        return seconds
