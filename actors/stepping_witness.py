"""Keeps the import path that `actors.testing.witness` had in version 0.1.0."""

from cluster_reconciler.actors.testing.witness import Witness, witness_of

__all__ = ["Witness", "witness_of"]
