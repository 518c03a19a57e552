"""The first step: noisy samples of a sine wave, split for training and validation."""

import json
import math
import random
from pathlib import Path

chance = random.Random(0)  # noqa: S311 - the same data each time
inputs = [chance.uniform(0, 10) for _ in range(600)]
samples = [(x, math.sin(x) + chance.gauss(0, 0.3)) for x in inputs]
Path("data.json").write_text(json.dumps({"training": samples[:400], "validation": samples[400:]}))
print(f"{len(samples)} samples")
