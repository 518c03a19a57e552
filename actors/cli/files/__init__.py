"""The path of `actors.shapes` in version 0.2.0."""
