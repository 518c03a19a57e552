"""One worker of an Optuna study.  STUDY is the URL of a database, or the path of a shared file."""

import argparse
import os
import sys

import optuna
from model import train
from optuna.storages.journal import JournalFileBackend, JournalStorage
from optuna.trial import TrialState

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--create", action="store_true", help="only create the study")
parser.add_argument("--trials", type=int, default=10, help="how many this worker completes")
options = parser.parse_args()

place, me = os.environ["STUDY"], os.environ["CLUSTER_RECONCILER_NODE"]
storage = place if "://" in place else JournalStorage(JournalFileBackend(place))
if options.create:
    optuna.create_study(study_name="tune", storage=storage, load_if_exists=True)
    sys.exit()


def objective(trial: optuna.Trial) -> float:
    """The trial names its worker, which looks for it after a restart."""
    trial.set_user_attr("worker", me)
    return train(trial.suggest_float("lr", 1e-3, 1, log=True))


study = optuna.load_study(study_name="tune", storage=storage)
mine = [trial for trial in study.trials if trial.user_attrs.get("worker") == me]
for trial in mine:
    if trial.state == TrialState.RUNNING:  # This worker was killed in it.
        study.tell(trial.number, state=TrialState.FAIL)
        study.enqueue_trial(trial.params)
done = sum(trial.state in {TrialState.COMPLETE, TrialState.PRUNED} for trial in mine)
study.optimize(objective, n_trials=options.trials - done)
