"""Fits a line with the NumPy that uv has installed."""

import json
from pathlib import Path

import numpy as np

x = np.random.default_rng(0).normal(size=100)
slope, _ = np.polyfit(x, 3 * x + 1, 1)
Path("metrics.json").write_text(json.dumps({"slope": slope}))
print("NumPy is in", Path(np.__file__).parent)
