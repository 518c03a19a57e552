"""Bayesian search: Optuna proposes rows for search.toml, and the reconciler runs and prunes them.

The study is rebuilt from the run's results, so starting this program again continues the search.
"""

import argparse
import csv
import math
import signal
import sys
import time
import tomllib
from pathlib import Path

import optuna
from optuna.distributions import CategoricalDistribution, FloatDistribution

from cluster_reconciler import ControlError, JobSeries, Quote, RequestRefused, Run, up

SPACE = {
    "lr": FloatDistribution(1e-5, 1e-2, log=True),
    "batch": CategoricalDistribution(["16", "32", "64"]),  # Choices must be strings.
}

SHAPE = Path(__file__).with_name("search.toml")
GROUP = tomllib.loads(SHAPE.read_text())["groups"]["trial"]
TABLE = SHAPE.parent / GROUP["matrix"]
METRIC = GROUP["prune"].get("minimize") or GROUP["prune"]["maximize"]
ENDED = {"succeeded", "failed", "cancelled", "skipped"}
Row = dict[str, str]


def loss_of(job: JobSeries) -> float | None:
    """Return a trial's best value: lower is better, a failure is worst, and None is unfinished."""
    if job.state not in ENDED:
        return None
    curve = job.series.get(METRIC)
    if job.state == "failed" or curve is None or not math.isfinite(curve.last):
        return math.inf
    return curve.min if "minimize" in GROUP["prune"] else -curve.max


def propose(
    tried: list[tuple[Row, float | None]], count: int, seed: int | None = None
) -> list[Row]:
    """Return `count` new rows, or fewer if the space has no more."""
    study = optuna.create_study(sampler=optuna.samplers.TPESampler(constant_liar=True, seed=seed))
    for row, loss in tried:
        params = {k: d.to_external_repr(d.to_internal_repr(row[k])) for k, d in SPACE.items()}
        state = optuna.trial.TrialState["RUNNING" if loss is None else "COMPLETE"]
        study.add_trial(
            optuna.create_trial(state=state, value=loss, params=params, distributions=SPACE)
        )
    rows, repeats = [row for row, _ in tried], 0
    while len(rows) < len(tried) + count and repeats < 1000:
        row = {name: str(value) for name, value in study.ask(SPACE).params.items()}
        if row not in rows:
            rows.append(row)
        elif (repeats := repeats + 1) == 10:  # TPE insists on known rows, so draw at random.
            study.sampler = optuna.samplers.RandomSampler(seed)
    return rows[len(tried) :]


def write_table(rows: list[Row]) -> None:
    """Replace the table in one step, so that a kill cannot leave half of it."""
    with TABLE.with_suffix(".new").open("w", newline="") as file:
        csv.writer(file).writerows([SPACE, *([row[name] for name in SPACE] for row in rows)])
    Path(file.name).replace(TABLE)


class Consent:
    """If given, accepts the first quote, and later quotes whose hourly price is no higher."""

    def __init__(self, is_given: bool) -> None:
        self.is_given, self.limit = is_given, math.inf

    def __call__(self, quote: Quote) -> bool:
        """Return True, or raise RequestRefused with the quote."""
        price = math.inf if quote.per_hour is None else quote.per_hour
        if self.limit == math.inf:  # The first known price becomes the limit.
            self.limit = price
        if not self.is_given or price > self.limit:
            advice = "to accept this price, start the search again with --yes"
            raise RequestRefused("\n".join([*quote.lines, *quote.warnings, advice]))
        return True


def add_rows(run: Run, old: list[Row], new: list[Row], consent: Consent) -> None:
    """Add as many new rows as the consent covers.  A refusal disturbs no running trial."""
    for count in range(len(new), 0, -1):
        write_table(old + new[:count])
        try:
            plan = run.plan(SHAPE, restart=False)
            if plan.quote and plan.quote.machines:
                consent(plan.quote)
            run.apply(plan, keep=True, wait=False)
            return
        except RequestRefused as refusal:
            write_table(old)
            print(f"rows not added: {refusal}", file=sys.stderr)


def why_stop(run: Run, jobs: tuple[JobSeries, ...]) -> str | None:
    """Return the reason to propose no more trials, if there is one."""
    spend = run.status(details=False).run.spend
    if spend and (spend.is_spent or spend.rentals_ended):
        return "the budget is spent; raise budget.total to continue"
    if run.results().stale:
        return "results are stale; undo the edit, or repeat them with `up --stale search.toml`"
    if any(job.state == "skipped" for job in jobs):
        return f"max_failures is reached; see {run.hint('logs')}"
    if any(job.state == "succeeded" and METRIC not in job.series for job in jobs):
        return f"a trial succeeded without reporting {METRIC}; check `scalars` or `summary`"
    return None


def search(run: Run, trials: int, consent: Consent) -> None:
    """Add a trial whenever one ends, until no trial is left or the run is shut down."""
    seen = None
    while run.status(details=False).run.state in {"starting", "running"}:
        jobs = run.series("trial")
        ended = sum(job.state in ENDED for job in jobs)
        if ended != seen and not why_stop(run, jobs):
            count = min(trials, ended + GROUP["parallel"]) - len(jobs)
            new = propose([(job.values, loss_of(job)) for job in jobs], count)
            add_rows(run, [job.values for job in jobs], new, consent)
        elif ended == len(jobs):
            return
        seen = ended
        time.sleep(1)


def main() -> str | None:
    """Run the search, end its run, and print the winner.  Return an error message, or None."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trials", type=int, help="the number of trials, including earlier ones")
    parser.add_argument("--yes", action="store_true", help="rent at the first quoted price")
    options = parser.parse_args()
    if options.trials < 1:
        parser.error("the number of trials must be at least 1")
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    if not TABLE.exists():
        TABLE.parent.mkdir(exist_ok=True)
        write_table(propose([], min(options.trials, GROUP["parallel"])))

    # Delay Ctrl-C until `up` has returned the run that must be ended.
    consent, interrupts = Consent(options.yes), []
    signal.signal(signal.SIGINT, lambda *_: interrupts.append(True))
    run = up(
        SHAPE, resume=True, keep=True, apply=True, restart=False, accept_price=consent, wait=False
    )
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if interrupts:
            raise KeyboardInterrupt
        search(run, options.trials, consent)
    finally:
        if not (report := run.down()).drained:
            sys.exit(f"machines may be left: {report.error}; run {run.hint('down')}")

    jobs = run.series("trial")
    ended = sum(job.state in ENDED for job in jobs)
    done = [job for job in jobs if job.state == "succeeded" and loss_of(job) < math.inf]
    if done and not run.results().stale:
        best = min(done, key=loss_of)
        print(f"the best of {ended} trials is {best.node}: {best.values}")
    if cause := why_stop(run, jobs):
        return cause
    if ended < options.trials:
        return f"the search ended after {ended} of {options.trials} trials"
    return None if done else f"no trial succeeded with a finite {METRIC}; see {run.hint('logs')}"


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (ControlError, KeyboardInterrupt) as error:
        sys.exit(str(error) or "interrupted; start the search again to continue")
