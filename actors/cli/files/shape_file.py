"""The path of `actors.shapes.shape_file` in version 0.2.0."""

from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading, load

__all__ = ["LoadedShape", "Loading", "load"]
