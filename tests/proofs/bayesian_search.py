"""Checks examples/recipes/optuna/search.py with the real Optuna, on local and rented nodes.

    python -m tests.proofs.bayesian_search [NAME ...] [--venv FOLDER]

Each trial notes its start, and then waits until the check tells it what to do.  The rented machines
come from the plug-in in tests/kits/control/shop.py.
"""

import csv
import os
import signal
import subprocess
import sys
from contextlib import chdir, contextmanager
from functools import partial

from cluster_reconciler import connect, list_runs
from tests.kits.cli.reconciler_clock import ReconcilerClock
from tests.kits.clouds.cloud_clock import PATIENT
from tests.kits.control.customer import Customer
from tests.kits.waiting import DEADLINE_S, until
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import PROGRAM
from tests.proofs.recipes import copy_recipe, edit, libraries, options_of

TRIAL = """
echo "$CLUSTER_RECONCILER_INDEX" >>{gates}/starts
gate={gates}/$CLUSTER_RECONCILER_INDEX
until test -e "$gate"; do sleep 0.1; done
. "$gate"
"""
SHOP = """provider = {provider}
[providers.shop]
kind = "shop_kind:Shop"
folder = "{folder}"
state_dir = "{folder}/nodes"
"""
LIST = '[{ name = "process", parallel = 1 }, { name = "shop", parallel = 1 }]'


def reports(loss, epoch=1):
    return f"echo epoch {epoch}: val loss {loss}\n"


class Search:
    """A copy of the recipe that runs two trials at a time."""

    def __init__(self, folder):
        self.folder, self.gates, self.log = folder / "project", folder, folder / "log"
        self.shape, self.program = self.folder / "search.toml", self.folder / "search.py"
        self.process, self.env = None, dict(os.environ)
        copy_recipe("optuna", self.folder)
        (self.gates / "starts").touch()
        (self.folder / "train.sh").write_text(TRIAL.format(gates=self.gates))
        edit(self.shape, "python3 train.py", "sh train.sh")
        edit(self.shape, "parallel = 4", "parallel = 2\nretries = 0")

    def rent(self, provider='"shop"', top=""):
        shop = Customer(self)
        edit(self.shape, '["search.py"]', '["search.py", "shop"]')
        table = SHOP.format(provider=provider, folder=shop.folder)
        self.shape.write_text(f"{top}\n{self.shape.read_text()}{table}")
        return shop

    def start(self, *words):
        with self.log.open("w") as log:
            command = ["python", "search.py", *map(str, words)]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=self.env)

    def release(self, *trials, script=None):
        for trial in trials:
            (self.gates / "new").write_text(script or reports(trial + 1))
            (self.gates / "new").replace(self.gates / str(trial))

    def starts(self):
        return sorted(map(int, (self.gates / "starts").read_text().split()))

    def wait_for_starts(self, count):
        until(lambda: len(self.starts()) >= count or self.process.poll() is not None)
        assert len(self.starts()) == count, self.starts()

    def wait_for_text(self, text):
        until(lambda: text in self.log.read_text(), text)

    def ends(self, code, text):
        assert self.process.wait(DEADLINE_S) == code
        assert text in self.log.read_text(), text
        assert not list_runs(), "the run is still up"

    def rows(self):
        return [*csv.reader((self.folder / "outputs/rows.csv").read_text().splitlines())][1:]


@contextmanager
def search_in(folder):
    search = Search(folder)
    os.environ["XDG_STATE_HOME"] = search.env["XDG_STATE_HOME"] = str(folder / "state")
    with chdir(search.folder):
        try:
            yield search
        except Exception:
            print(search.log.read_text() if search.process else "")
            raise
        finally:
            if search.process:
                search.process.kill()
                search.process.wait()
            for run in list_runs():
                connect(run.name).down()


def states():
    return [job.shown_state for job in connect("bayes").status().nodes if job.is_job]


def unchanged(search):
    """The recipe runs as it is, and names the best trial."""
    copy_recipe("optuna", search.folder)

    search.start(5)

    search.ends(0, "the best of 5 trials is")
    best = connect("bayes").results(sort="val_loss.min").rows[0]
    assert f"is {best['node']}: " in search.log.read_text()


def poor_trials(search):
    """A failed, a diverged and a pruned trial neither end the search nor win it."""
    search.release(0, script=reports(0.1) + "exit 1")
    search.release(1, script=reports(0.1) + reports("nan", 2))
    search.release(2, script=reports(2, 4) + reports(2, 5))
    search.release(3, script=reports(2, 4) + reports(1, 5))
    search.release(4, script=reports(9, 4) + reports(9, 5) + "sleep 3600")
    search.release(5, script=reports("nan"))
    search.release(*range(6, 13))

    search.start(13)  # TPE draws its first ten trials at random.

    search.ends(0, "the best of 13 trials is trial-3")
    assert states() == ["failed", *["succeeded"] * 3, "pruned", *["succeeded"] * 8], states()
    assert search.starts() == [*range(13)]


LEARNS = """
import math, optuna, search

optuna.logging.set_verbosity(optuna.logging.ERROR)
tried = []
for seed in range(40):
    [row] = search.propose(tried, 1, seed)
    lr = float(row["lr"])
    tried.append((row, math.inf if lr > 1e-3 else abs(math.log10(lr / 1e-4))))
late = sorted(loss for _, loss in tried[20:])
assert late[10] < 0.4 and late.count(math.inf) <= 3, late  # At random: 0.75, and 7 failures.
"""


def learns(_search):
    """The proposals approach the best setting, and avoid settings that fail."""
    subprocess.run(["python", "-c", LEARNS], check=True, timeout=DEADLINE_S)


def repeats(search):
    """In a space of six settings, each runs once.  With `maximize`, the highest value wins."""
    integers = "optuna.distributions.IntDistribution(1, 2)"
    edit(search.program, "FloatDistribution(1e-5, 1e-2, log=True)", integers)
    edit(search.shape, "minimize", "maximize")
    search.release(*range(6))

    search.start(9)

    search.ends(1, "ended after 6 of 9 trials")
    assert "is trial-5" in search.log.read_text()
    assert sorted(search.rows()) == [[lr, batch] for lr in "12" for batch in ("16", "32", "64")]
    assert search.starts() == [*range(6)]


def killed(search):
    """After kill -9, a second start repeats no succeeded, failed or running trial."""
    search.release(0)
    search.release(1, script="exit 1")
    search.start(5)
    search.wait_for_starts(4)
    search.process.kill()
    search.process.wait()
    search.release(2)

    search.start(5)
    search.wait_for_starts(5)
    search.release(3, 4)

    search.ends(0, "the best of 5 trials is trial-0")
    assert search.starts() == [*range(5)]


def interrupted(search):
    """Ctrl-C removes the machines, and a second start repeats only the unfinished trials."""
    shop = search.rent()
    search.release(0)
    search.start(4, "--yes")
    search.wait_for_starts(3)

    search.process.send_signal(signal.SIGINT)

    search.ends(1, "interrupted")
    assert shop.machines == 0
    search.release(1, 2, 3)
    search.start(4, "--yes")
    search.ends(0, "the best of 4 trials is trial-0")
    assert search.starts() == [0, 1, 1, 2, 2, 3]


def interrupted_start(search):
    """Ctrl-C while the run starts also ends the run."""
    shop = search.rent()
    edit(search.program, "self.limit = price", "self.limit = price; signal.raise_signal(2)")

    search.start(4, "--yes")

    search.ends(1, "interrupted")
    assert shop.machines == 0


def error(search):
    """An exception in the recipe ends the run."""
    edit(search.program, "return curve.min", "return 1 / 0")
    search.start(4)
    search.wait_for_starts(2)

    search.release(0)

    search.ends(1, "ZeroDivisionError")
    assert states() == ["succeeded", "stopped"], states()


def shut_down(search):
    """`down` ends the search, which starts no new run."""
    search.start(4)
    search.wait_for_starts(2)

    connect("bayes").down()

    search.ends(1, "ended after 0 of 4 trials")
    assert search.starts() == [0, 1]


def hopeless(search, script, cause):
    """A script that always fails, or never reports the metric, ends the search early."""
    edit(search.shape, "max_failures = 8", "max_failures = 2")
    search.release(*range(20), script=script)

    search.start(20)

    search.ends(1, cause)
    assert len(search.starts()) <= 3, search.starts()


def edited(search, file, old, new, trials):
    """An edit restarts no trial, and stale results end the proposals."""
    search.start(9)
    search.wait_for_starts(2)

    edit(search.folder / file, old, new)
    search.release(0)
    until(lambda: connect("bayes").results().stale)
    search.release(1, 2)

    search.ends(1, "results are stale")
    assert "the best" not in search.log.read_text()
    assert (search.starts(), states()) == ([*range(trials)], ["succeeded"] * trials), states()


def continued(search):
    """After `up --stale`, a finished search can grow.  Without outputs/, a new one begins."""
    search.release(0, 1, 2)
    search.start(1)
    search.ends(0, "the best of 1 trials")
    edit(search.folder / "train.sh", "0.1;", "0.2;")
    search.start(2)
    search.ends(1, "`up --stale search.toml`")

    subprocess.check_output([*PROGRAM, "up", "--stale", "--quiet", "search.toml"])
    search.start(2)
    search.ends(0, "the best of 2 trials")
    assert search.starts() == [0, 0, 1]

    (search.folder / "outputs").rename(search.gates / "old")
    search.start(1)
    search.ends(0, "the best of 1 trials is trial-0")
    assert search.starts() == [0, 0, 0, 1]


def typo(search):
    """A shape file that is invalid for a while disturbs no trial."""
    search.start(3)
    search.wait_for_starts(2)

    edit(search.shape, "parallel", "paralel")
    search.release(0)
    search.wait_for_text("rows not added")
    edit(search.shape, "paralel", "parallel")
    search.release(1, 2)

    search.ends(0, "the best of 3 trials")
    assert search.starts() == [0, 1, 2]


def consent(search):
    """Nothing is rented without --yes, or above the hourly price of the first quote."""
    shop = search.rent()
    search.start(9)
    search.ends(1, "$1.00 per hour")
    assert shop.orders == 0
    search.start(9, "--yes")
    search.wait_for_starts(2)

    # When the price rises, the first quote covers only one machine
    shop.knobs(price=0.8)
    search.release(0)
    search.wait_for_text("$1.30 per hour")
    search.release(1)
    search.wait_for_starts(3)

    # When it rises again, that quote covers none
    shop.knobs(price=1.1)
    search.release(2)
    search.ends(1, "ended after 3 of 9 trials")
    assert (shop.orders, shop.machines, len(search.rows())) == (3, 0, 3)


UNKNOWN_PRICE = """
from search import Consent, Quote, RequestRefused

consent, answers = Consent(True), []
for price in None, None, 1, 40, None, 1:
    try:
        answers.append(consent(Quote(1, price, ())))
    except RequestRefused:
        answers.append(False)
assert answers == [True, True, True, False, False, True], answers
"""


def unknown_price(_search):
    """Consent to a quote without a price does not cover every later price."""
    subprocess.run(["python", "-c", UNKNOWN_PRICE], check=True, timeout=DEADLINE_S)


def no_trials(search):
    """A search of no trials leaves no empty table, which every later start would refuse."""
    search.start(0)

    search.ends(2, "at least 1")
    assert not (search.folder / "outputs").exists()


def listed(search):
    """Trials run on each provider of a list."""
    shop = search.rent(LIST, "budget.total = 30")
    search.start(4, "--yes")
    search.wait_for_starts(2)

    search.release(*range(4))

    search.ends(0, "the best of 4 trials is trial-0")
    assert {row["provider"] for row in connect("bayes").results().rows} == {"process", "shop"}
    assert (search.starts(), shop.machines) == ([*range(4)], 0)


def budget(search, provider):
    """A spent budget ends the search, and a second start rents nothing."""
    shop = search.rent(provider, f"budget.total = 1\n{PATIENT}")
    clock = ReconcilerClock(search.gates / "clock")
    clock.stay_awake()
    search.env["PYTHONPATH"] = str(clock.folder)
    search.start(9, "--yes")
    search.wait_for_starts(2)
    orders = shop.orders

    clock.advance(2 * 3600)
    until(lambda: shop.machines == 0)
    search.release(0, 1)

    search.ends(1, "the budget is spent")
    search.start(9, "--yes")
    search.ends(1, "budget.total")
    assert (shop.orders, len(search.rows())) == (orders, 2)


CHECKS = {
    "unchanged": unchanged,
    "poor-trials": poor_trials,
    "learns": learns,
    "repeats": repeats,
    "killed": killed,
    "interrupted": interrupted,
    "interrupted-start": interrupted_start,
    "error": error,
    "down": shut_down,
    "all-fail": partial(hopeless, script="exit 1", cause="max_failures is reached"),
    "no-metric": partial(hopeless, script="true", cause="without reporting val_loss"),
    "edited-code": partial(edited, file="train.sh", old="0.1;", new="0.2;", trials=2),
    # An edit of the shape file makes results stale only when it is applied, with the next row.
    "edited-command": partial(edited, file="search.toml", old="$batch", new="$batch 1", trials=3),
    "continued": continued,
    "typo": typo,
    "consent": consent,
    "unknown-price": unknown_price,
    "no-trials": no_trials,
    "list": listed,
    "budget": partial(budget, provider='"shop"'),
    "budget-of-list": partial(budget, provider=LIST),
}


def main():
    options = options_of(parser_of(".bayesian_search", __doc__), CHECKS)
    with libraries(options.venv) as folder:
        for name in options.names or CHECKS:
            with search_in(folder / name) as search:
                CHECKS[name](search)
            print(f"{name}: passed", flush=True)


if __name__ == "__main__":
    sys.exit(main())
