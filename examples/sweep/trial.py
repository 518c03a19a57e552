"""One task of the sweep: scores a k-nearest-neighbours regression.  Its argument is k."""

import json
import sys
from pathlib import Path
from statistics import fmean

k = int(sys.argv[1])
data = json.loads(Path("outputs/prepare-0/data.json").read_text())


def predict(x: float) -> float:
    """The mean of the k training samples that are nearest to x."""
    nearest = sorted(data["training"], key=lambda sample: abs(sample[0] - x))[:k]
    return fmean(y for _, y in nearest)


# The loss is the mean squared error on the validation samples.
loss = fmean((predict(x) - y) ** 2 for x, y in data["validation"])
Path("score.json").write_text(json.dumps({"k": k, "loss": round(loss, 4)}) + "\n")
print(f"k = {k}: loss {loss:.4f}")
