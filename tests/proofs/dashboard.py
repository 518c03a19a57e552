"""How soon the dashboard is usable with 10 000 simulated nodes, and pictures of it.

python -m tests.proofs.dashboard [--pictures FOLDER] [--age SECONDS] [--nodes N]

The pictures show a training run on simulated rented GPUs, a failing run, a sweep of 500 jobs, and the
results of a search that has run twice.  Each is taken at 1 280 px, light and dark, and at 375 px.
All the nodes are processes of this machine.
"""

import os
import statistics
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from unittest import mock

from tests.kits.runtime.cluster_kit import start
from tests.kits.web.page_kit import Desk, chromium, expect, tab
from tests.proofs.command_line import parser_of

AIM_S, ROUNDS = 2.0, 5
LOOKS = {
    "1280": {"color_scheme": "light"},
    "1280-dark": {"color_scheme": "dark"},
    "375": {"viewport": {"width": 375, "height": 1100}},
}
TRAINING = """budget = { per_hour = 15.00, total = 20.00 }
[providers.cloud]
kind = "tests.kits.clouds.measured_gpus:rented"
folder = "FOLDER"
[groups.prepare]
count = 2
provider = "cloud"
command = "sleep 4; echo wrote 128 shards"
restart = "on-failure"
[groups.rank]
count = 4
provider = "cloud"
after = ["prepare"]
copy = "."
setup = "sleep 6"
command = "sh train.sh"
restart = "on-failure"
[groups.notebook]
provider = "cloud"
command = "echo serving; exec sleep 10000"
"""
TRAIN = r"""for step in $(seq 50 50 90000); do
  printf 'step %d/90000 \033[32mloss 2.%03d\033[0m lr 3e-4\n' $step $((999000 / (1000 + step))); sleep 1
done"""
FAILING = """retry = { initial_delay = "8s" }
[groups.api]
count = 2
command = "echo listening; exec sleep 10000"
[groups.loader]
command = "echo connecting; sleep 2; echo 'ConnectionError: the feature store refused us' >&2; exit 3"
[groups.trial]
count = 6
copy = "."
command = "sh trial.sh"
restart = "on-failure"
retries = 0
"""
TRIAL = r"""n=$CLUSTER_RECONCILER_INDEX
printf 'epoch 1:  10%%|#         |\repoch 1: 100%%|##########| 400/400\n'; sleep $((2 + n % 4))
if [ $((n % 17)) = 2 ] || [ $n = 4 ]; then
  echo 'Traceback (most recent call last):
  File "train.py", line 88, in step
    loss.backward()' >&2
  echo "OutOfMemoryError: CUDA out of memory. Tried to allocate $((n + 2)).50 GiB" >&2; exit 1
fi
if [ $n = 5 ] || [ $n -ge 180 ]; then exec sleep 10000; fi
echo "accuracy 0.9$n"
"""
SWEEP = """[groups.trial]
count = 500
parallel = 32
copy = "."
command = "sh trial.sh"
restart = "on-failure"
retries = 0
"""
SEARCH = """[groups.trial]
matrix = { seed = [1, 2], learning_rate = [0.1, 0.01, 0.001], batch_size = [32, 256] }
copy = "."
command = "sh train.sh $learning_rate $seed $batch_size"
restart = "never"
outputs = ["model"]
scalars = { tokens_per_second = "speed {}", gradient_norm = "norm {}", val_loss = "loss {}" }
"""
SEARCH_TRIAL = r"""echo FLOOR > model
awk -v lr=$1 -v seed=$2 -v size=$3 'BEGIN { for (n = 1; n <= 20; n++) {
  printf "speed %d norm %.3f loss %.4f\n", 97 * size + n, seed / n, FLOOR + seed / 9 + 2 / (1 + n * sqrt(lr))
  if (n == 8 && lr == 0.1 && size == 256) exit 1 } }' ||
  { echo 'OutOfMemoryError: CUDA out of memory. Tried to allocate 2.50 GiB' >&2; exit 1; }
"""


def run_search_twice(desk):
    for floor in "0.9", "0.4":
        desk.up(
            "search", SEARCH, files={"train.sh": SEARCH_TRIAL.replace("FLOOR", floor)}, check=False
        )
        desk.run("search", "wait", check=False)


def start_scenes(desk):
    run_search_twice(desk)
    (shop := desk.folder / "shop").mkdir()
    (shop / "knobs").write_text('{"price": 1.89}')
    desk.env["PYTHONPATH"] = str(Path(__file__).parents[2])
    desk.up("finetune", TRAINING.replace("FOLDER", str(shop)), "--yes", files={"train.sh": TRAIN})
    desk.up("sweep", SWEEP, files={"trial.sh": TRIAL})
    desk.up("tuning", FAILING, "--timeout", "5s", files={"trial.sh": TRIAL}, check=False)


def take_pictures(browser, address, folder):
    scenes = {"finetune": "1 node idle", "tuning": "ConnectionError", "sweep": "167 of 500"}
    for look, options in LOOKS.items():
        with tab(browser, **options) as page:

            def shoot(name, page=page, look=look):
                expect(page.get_by_text("Loading…")).to_have_count(0)
                is_whole = (
                    name.startswith(("search", "finetune")) and not page.locator(".panel").count()
                )
                page.screenshot(path=folder / f"{name}-{look}.png", full_page=is_whole)

            page.goto(address)
            expect(page.locator(".runs")).to_be_visible()
            shoot("runs")
            for name, text in scenes.items():
                page.get_by_role("link", name=name).click()
                expect(page.locator("main")).to_contain_text(text)
                expect(page.locator(".excerpt, .latest").first).to_be_visible()
                shoot(name)
                page.locator(".names a").first.click()
                expect(page.locator(".panel .excerpt")).to_be_visible()
                shoot(f"{name}-node")
                page.keyboard.press("Escape")
                for key, view, shown in ("2", "timeline", ".bars i"), ("3", "logs", ".line"):
                    page.keyboard.press(key)
                    expect(page.locator(shown).first).to_be_visible()
                    shoot(f"{name}-{view}")
                page.keyboard.press("r")
            shoot_search(page, shoot)


def shoot_search(page, shoot):
    page.get_by_role("link", name="search").click()
    expect(page.locator(".problem .excerpt")).to_be_visible()
    shoot("search")
    page.get_by_role("link", name="Results").click()
    expect(page.locator(".curves")).to_be_visible()
    shoot("search-results")
    page.get_by_label("Runs to compare").select_option(label="All runs of the project")
    expect(page.get_by_role("grid", name="24 jobs")).to_be_visible()
    shoot("search-history")
    page.get_by_role("row").filter(has_text="stale").first.click()
    expect(page.locator(".panel")).to_contain_text("Folder")
    shoot("search-history-row")


def time_until_usable(browser, desk, count):
    """From opening the address of a new dashboard, until a click on a node has shown its details."""
    dashboard = desk.dashboard()
    with tab(browser) as page:
        page.goto("about:blank")
        began = time.monotonic()
        page.goto(dashboard.address, wait_until="commit")
        page.locator("#row-g-0").dispatch_event("click")
        page.locator(".panel dl").wait_for()
        seconds = time.monotonic() - began
        expect(page.get_by_role("grid")).to_have_attribute("aria-rowcount", str(count + 1))
        elements = page.locator("*").count()
    dashboard.process.terminate()
    dashboard.wait()
    return seconds, elements


def main():
    parser = parser_of(".dashboard", __doc__)
    parser.add_argument("--pictures", type=Path, metavar="FOLDER", help="also take pictures")
    parser.add_argument(
        "--age", type=float, default=0, help="let their runs work for so long first"
    )
    parser.add_argument("--nodes", type=int, default=10_000)
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, chromium() as browser:
        with (
            closing(Desk(Path(folder))) as desk,
            mock.patch.dict(os.environ, desk.env),
            start(count=asked.nodes, serve="many") as cluster,
        ):
            cluster.wait_converged(timeout=600)
            found = [time_until_usable(browser, desk, asked.nodes) for _ in range(ROUNDS)]
        times, elements = zip(*found, strict=True)
        median = statistics.median(times)
        print(
            f"{asked.nodes} simulated nodes: usable after {median:.2f} s (median of {ROUNDS}, "
            f"{min(times):.2f} to {max(times):.2f} s; aim: {AIM_S} s), {max(elements)} elements"
        )
        if asked.pictures:
            (scenes := Path(folder, "scenes")).mkdir()
            with closing(Desk(scenes)) as desk:
                start_scenes(desk)
                time.sleep(asked.age)
                take_pictures(browser, desk.dashboard().address, asked.pictures)
            print(f"the pictures are in {asked.pictures}")
    return int(median > AIM_S)


if __name__ == "__main__":
    sys.exit(main())
