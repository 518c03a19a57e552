"""Clusters and worlds of group `g`, with the steps that tests take most often as methods."""

from cluster_reconciler.actors.testing import words
from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld

brief, lease, version = words.brief, words.lease, words.version


class Submitting:
    """An executor that passes each effect to `act` instead of running it."""

    def __init__(self, act):
        self.act = act

    def submit(self, effect):
        self.act(effect)


def texts(cluster, *kinds):
    """The texts of the cluster's events of these kinds."""
    return [event.text for event in cluster.events if event.kind in kinds]


class Stepped(SteppingCluster):
    """A driver alone; the test answers its effects."""

    answer, refuse, seen = words.answer, words.refuse, words.seen
    node, planned, bootstrapping, ready = (
        words.node, words.planned, words.bootstrapping, words.ready,
    )  # fmt: skip

    def __init__(self, desired=None, **options):
        super().__init__(desired or shape(), **{"retry": NO_JITTER, "start": T0, **options})

    def leased(self, outcome=words.LEASED):
        """Answer the first create, and return the next effect."""
        [create] = self.drive()
        [following] = self.answer(create, outcome)
        return following

    def scale(self, count=0, generation=2):
        """Ask for another number of nodes, and return what is dispatched."""
        self.update_desired(shape(group(count=count), generation=generation))
        return self.drive()


class World(SteppingWorld):
    """Driver, executors and a scripted provider."""

    def __init__(self, count=1, **options):
        super().__init__(shape(group(count=count)), **{"retry": NO_JITTER, **options})
        self.script = self.provider.script
        self.made = self.provider.world.creations
        self.calls = self.provider.world.calls

    def scale(self, count=0, generation=2):
        """Ask for another number of nodes."""
        self.cluster.update_desired(shape(group(count=count), generation=generation))
