"""Reads `results --json`, and prints the settings and the model of each succeeded trial as CSV."""

import csv
import json
import os
import sys

results = json.load(sys.stdin)
table = csv.writer(sys.stdout)
table.writerow([*results["settings"], "model"])
for row in results["rows"]:
    # A trial whose outputs were deleted has no folder.
    if row["state"] == "succeeded" and row["folder"]:
        # Use a relative path, so that the row stays the same in a moved or cloned project.
        model = os.path.relpath(f"{row['folder']}/model.json")
        table.writerow([*(row[name] for name in results["settings"]), model])
