"""Stands in for a training."""

import random


def train(lr: float) -> float:
    """Fit the slope of a line, and return the error."""
    points, slope = random.Random(0), 0.0  # noqa: S311
    for _ in range(20):
        x = points.gauss(0, 1)
        slope -= lr * 2 * x * (slope * x - 3 * x)
    return abs(slope - 3)
