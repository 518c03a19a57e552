"""One task of the sweep: scores a k-nearest-neighbours regression.  Its index selects k."""

import json
import sys
from pathlib import Path
from statistics import fmean

NEIGHBOURS = (1, 2, 3, 5, 8, 12, 20, 30, 50, 80, 120, 200)

k = NEIGHBOURS[int(sys.argv[1])]
data = json.loads(Path("outputs/prepare-0/data.json").read_text())


def predict(x: float) -> float:
    """The mean of the k training samples that are nearest to x."""
    nearest = sorted(data["training"], key=lambda sample: abs(sample[0] - x))[:k]
    return fmean(y for _, y in nearest)


error = fmean((predict(x) - y) ** 2 for x, y in data["validation"])
Path("score.json").write_text(json.dumps({"k": k, "error": round(error, 4)}) + "\n")
print(f"k = {k}: error {error:.4f}")
