"""The documented import path of `Witness` and `witness_of`."""

from cluster_reconciler.actors.testing.witness import Witness, witness_of

__all__ = ["Witness", "witness_of"]
