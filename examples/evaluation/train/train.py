"""Fits a step function with k steps to noisy samples of a sine wave.  Its argument is k."""

import json
import math
import random
import sys
from pathlib import Path
from statistics import fmean

k = int(sys.argv[1])
chance = random.Random(0)  # noqa: S311 - the same data each time
levels = [
    fmean(
        math.sin(chance.uniform(step, step + 1) * 10 / k) + chance.gauss(0, 0.3) for _ in range(20)
    )
    for step in range(k)
]
Path("model.json").write_text(json.dumps(levels) + "\n")
