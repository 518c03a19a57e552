"""Where the copies of checkpoints go."""

from cluster_reconciler.decider.state import lifecycle_of, local_checkpoint_folder
from tests.kits.decider.broken.lives import node


def test_each_node_has_its_own_checkpoint_folder_under_the_outputs_folder():
    outputs_to = lifecycle_of(node()).outputs_to

    assert local_checkpoint_folder(node()) == f"{outputs_to}/checkpoints/g-0"
