"""Changes a run that is up: `apply`, `scale` and `--watch`.

These modules plan, describe and apply such changes.  Read `desired_shape.py` first.
"""
