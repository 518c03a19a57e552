"""Scores one model on a sine wave without noise.  Its argument is the model's path."""

import json
import math
import sys
from pathlib import Path
from statistics import fmean

levels = json.loads(Path(sys.argv[1]).read_text())
loss = fmean((levels[x * len(levels) // 1000] - math.sin(x / 100)) ** 2 for x in range(1000))
Path("score.json").write_text(json.dumps({"loss": round(loss, 4)}) + "\n")
