"""A run that waits in the queue for GPUs."""

from cluster_reconciler.executors.provider import NoNotices
from cluster_reconciler.messages import AttemptIdentity
from cluster_reconciler.messages.shape import expand_node_group


class Run(NoNotices):
    """One group on a provider with a state directory of its own."""

    def __init__(self, provider, group):
        self.provider, self.group, self.waits_for = provider, group, {}
        self.is_stopped = False
        provider.send_notices_to(self)
        provider.watch_demand(1, self)

    def groups(self):
        return [self.group]

    def needs_slot(self, node, provider):
        return int(node.rpartition("-")[2]) < self.group.count

    def is_idle(self, node):
        return self.is_stopped

    def waits(self, identity, wait):
        self.waits_for[identity.node] = wait and wait.what

    def ask(self, index=0, attempt=1):
        """The indexes of the devices that it gets, or what it waits for."""
        identity, spec = AttemptIdentity(1, f"w-{index}", attempt), expand_node_group(self.group)
        if self.provider.prepare_lease(identity, spec[index], 0):
            return self.waits_for[identity.node]
        self.provider.create_lease(identity, spec[index])
        return self.provider.describe_node(identity).get("gpus", "").partition(" ")[0]

    def end(self, index=0, attempt=1):
        assert self.provider.destroy_lease(AttemptIdentity(1, f"w-{index}", attempt), None)

    def query_capacity(self):
        return self.provider.room_for(
            AttemptIdentity(1, "w-0", 1), expand_node_group(self.group)[0]
        )
