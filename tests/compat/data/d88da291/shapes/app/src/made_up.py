"""The task of `upgrade.toml`. It waits while NAME.waits is there.

Only a first try writes the model, and `lazy` never does. The first try of `retried` then fails.
"""

import os
import sys
import time
from pathlib import Path

place, name = Path(os.environ["PLACE"]), os.environ["name"]
number = os.environ["CLUSTER_RECONCILER_TRY"]
if number == "1" and name != "lazy":
    Path("model").write_text(name)
with open(place / "ran", "a") as ran:
    ran.write(f"{name} {number}\n")
while (place / f"{name}.waits").exists():
    time.sleep(0.2)
sys.exit((name, number) == ("retried", "1"))
