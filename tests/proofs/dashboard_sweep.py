"""Runs a small sweep on this machine, and takes the README's picture of its curves.

python -m tests.proofs.dashboard_sweep docs/images/dashboard-sweep.png
"""

import tempfile
from contextlib import closing
from pathlib import Path

from tests.kits.web.page_kit import Desk, chromium, expect, tab
from tests.proofs.command_line import parser_of

TABS_TO_FIRST_ROW = {"x": 0, "y": 198, "width": 1000, "height": 586}
SWEEP = """[groups.trial]
matrix = { lr = [0.1, 0.01, 0.001], seed = [1, 2, 3, 4] }
parallel = 2
copy = "."
command = "python3 train.py $lr $seed"
summary = "metrics.jsonl"
"""
TRAIN = '''"""Fits a network with one hidden layer to a sine wave, by stochastic gradient descent."""
import json, math, random, sys

lr, chance = float(sys.argv[1]), random.Random(int(sys.argv[2]))
units = [[chance.gauss(0, 1), chance.gauss(0, 1), chance.gauss(0, 0.3)] for _ in range(8)]
validation = [n / 10 for n in range(-30, 31)]

def error(x):
    return sum(v * math.tanh(w * x + b) for w, b, v in units) - math.sin(x)

with open("metrics.jsonl", "w") as metrics:
    for step in range(0, 3001, 50):
        loss = sum(error(x) ** 2 for x in validation) / len(validation)
        print(json.dumps({"step": step, "loss": loss}), file=metrics)
        for _ in range(50):
            x = chance.uniform(-3, 3)
            change = lr * error(x)
            for unit in units:
                w, b, v = unit
                hidden = math.tanh(w * x + b)
                back = change * v * (1 - hidden**2)
                unit[:] = w - back * x, b - back, v - change * hidden
'''


def main() -> None:
    parser = parser_of(".dashboard_sweep", __doc__)
    parser.add_argument("picture", type=Path)
    picture = parser.parse_args().picture
    with tempfile.TemporaryDirectory() as folder, closing(Desk(Path(folder))) as desk:
        desk.up("sweep", SWEEP, files={"train.py": TRAIN})
        desk.run("sweep", "wait")
        size = {"width": 1000, "height": 800}
        with chromium() as browser, tab(browser, viewport=size) as page:
            page.goto(desk.dashboard().address)
            page.get_by_role("link", name="Results").click()
            page.get_by_label("Log scale").check()
            expect(page.get_by_text("loss (log scale)")).to_be_visible()
            page.screenshot(path=picture, clip=TABS_TO_FIRST_ROW)


if __name__ == "__main__":
    main()
