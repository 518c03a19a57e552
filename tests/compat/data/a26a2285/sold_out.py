"""A free plug-in that cannot report its capacity, and refuses every request."""

from cluster_reconciler import ProviderError
from cluster_reconciler.executors.machines import Traits


class SoldOut:
    settle_time = 0
    traits = Traits(is_free=True)

    def create(self, name, tags, shape):
        raise ProviderError("all machines are taken")

    def list(self, tags):
        return []

    def address(self, machine):
        return None

    def destroy(self, machine):
        return True
