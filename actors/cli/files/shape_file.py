"""Re-exports `actors.shapes.shape_file` under the import path that it had in version 0.2.0."""

from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading, load

__all__ = ["LoadedShape", "Loading", "load"]
