"""The last step: picks the trial with the smallest loss."""

import json
from pathlib import Path

scores = [json.loads(path.read_text()) for path in Path("outputs").glob("trial-*/score.json")]
best = min(scores, key=lambda score: (score["loss"], score["k"]))
Path("best.json").write_text(json.dumps(best | {"trials": len(scores)}) + "\n")
print(f"the best of {len(scores)} trials has k = {best['k']}")
