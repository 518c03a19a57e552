"""Interrupted trainings with real Lightning end with the best models of undisturbed ones.

    python -m tests.proofs.lightning_sweep [travel] [crashes] [--venv FOLDER]

`travel` begins the sweep of examples/recipes/lightning_sweep locally, and interrupts a training
after its best epoch.  A copy of the project, with a new state directory, finishes the sweep on SSH
hosts, and then adds a setting.

`crashes` uses a plain `ModelCheckpoint(save_last=True)`, which depends on a stable working path.
The job crashes twice, and `up --failed` follows each crash.
"""

import json
import os
import signal
import subprocess
import sys
from collections import defaultdict

from tests.kits.ssh.hosts import QUICK, Lab
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import PATIENCE, PROGRAM, project_in
from tests.proofs.recipes import RECIPES, call, edit, libraries, options_of, recipe

EPOCHS, GRID = 10, "[0.01, 0.02, 0.04]"
WITNESS = """
import os, time

def begin_epoch(self):
    notes, step = Path(os.environ["NOTES"]), f"{self.lr}-{self.current_epoch}"
    if (order := notes / step).exists():
        seconds = float(order.read_text())
        order.unlink()
        until = time.monotonic() + seconds
        while time.monotonic() < until and not self.trainer.received_sigterm:
            time.sleep(0.05)
        os._exit(1)
    with open(notes / "epochs", "a") as witness:
        print(self.lr, self.current_epoch, file=witness)

Line.on_train_epoch_start = begin_epoch
"""
"""Notes each epoch.  A file `LR-EPOCH` makes the training stall there for some time, and crash."""
COMPARE = """
import json, os, runpy, sys, tempfile, torch

script, trained = sys.argv[1], json.loads(sys.argv[2])
for row in trained:
    os.chdir(tempfile.mkdtemp())
    sys.argv[1:] = [str(row["lr"])]
    runpy.run_path(script)
    assert json.load(open("metrics.json")).items() <= row.items(), row
    models = (torch.load(path)["state_dict"] for path in ("ckpt/best.ckpt", row["model"]))
    torch.testing.assert_close(*models, rtol=0, atol=0)
"""
"""Trains each setting without a reconciler.  One process does all, because imports cost most."""


def add_witness(project):
    """Return the folder of the notes, which is outside the project."""
    (notes := project.folder.with_suffix(".notes")).mkdir()
    edit(project.folder / "train.py", "torch.manual_seed", f"{WITNESS}\ntorch.manual_seed")
    keys = f"env.NOTES = '{notes}'\nenv.PATH = '{os.environ['PATH']}'"
    project.write((project.folder / "cluster.toml").read_text() + keys)
    return notes


def epochs_in(notes):
    epochs = defaultdict(list)
    for lr, epoch in map(str.split, (notes / "epochs").read_text().splitlines()):
        epochs[lr].append(int(epoch))
    return epochs


def up(project, *flags, code=0):
    with project.log.open("a") as log:
        words = *PROGRAM, "up", *flags
        found = subprocess.call(words, cwd=project.folder, stdout=log, stderr=log, timeout=PATIENCE)
    assert found == code, f"`up` exited with {found}"


def trained_in(project):
    """Return the rows of `results`, each with the path of its best model."""
    assert not project.left(), project.left()
    call(project, *PROGRAM, "plan", "--stale", "--exit-code")
    rows = json.loads(call(project, *PROGRAM, "results", "--json"))["rows"]
    for row in rows:
        folder = project.folder / "outputs" / row["node"] / "ckpt"
        assert sorted(os.listdir(folder)) == ["best.ckpt", "last.ckpt"], os.listdir(folder)
        row["model"] = str(folder / "best.ckpt")
    return rows


def travel(folder):
    # Given a local sweep with one setting done, one interrupted, and one not begun
    with recipe("lightning_sweep", folder / "laptop") as first:
        edit(first.folder / "cluster.toml", "parallel = 2", "parallel = 1")
        notes = add_witness(first)
        (order := notes / "0.02-6").write_text(str(PATIENCE))
        first.up()
        first.until(lambda: not order.exists(), "the second training is in its middle")
        first.process.send_signal(signal.SIGINT)
        first.process.wait(PATIENCE)
        assert epochs_in(notes) == {"0.01": [*range(EPOCHS)], "0.02": [*range(6)]}
        assert not first.left(), first.left()

    # When a copy finishes it on SSH hosts, and then grows it
    os.environ["XDG_STATE_HOME"] += "-of-the-copy"
    with Lab(folder / "lab", QUICK) as lab, project_in(folder / "copy", lab) as copy:
        subprocess.run(["cp", "-r", f"{first.folder}/.", copy.folder], check=True)
        first.folder.rename(folder / "out-of-reach")
        hosts, file = [lab.host().name for _ in range(2)], copy.folder / "cluster.toml"
        edit(file, "parallel = 1", "parallel = 2\nprovider = 'ssh'")
        with file.open("a") as text:
            text.write(f"[providers.ssh]\nhosts = {hosts}\nssh_config = '{lab.config}'\n")
        up(copy, "--resume")
        edit(file, GRID, GRID.replace("[", "[0.005, "))
        up(copy, "--resume")

        # Then each epoch of each setting was trained once
        rows, epochs = trained_in(copy), epochs_in(notes)
        assert epochs == {lr: [*range(EPOCHS)] for lr in ("0.005", "0.01", "0.02", "0.04")}, epochs
        assert [row["epoch"] < 5 for row in rows if float(row["lr"]) == 0.02] == [True], rows
        assert len(rows) == len(epochs) and not first.processes()
    return rows


def crashes(folder):
    # Given a plain `ModelCheckpoint`, and crashes before and right after the best epoch
    with recipe("lightning_sweep", folder / "crashes") as project:
        script, file = project.folder / "train.py", project.folder / "cluster.toml"
        edit(script, "best = MovableCheckpoint", "best = ModelCheckpoint")
        edit(script, '"loss", enable_version_counter=False', '"loss", save_last=True')
        edit(script, "[best, last]", "[best]")
        edit(file, GRID, "[0.01]")
        edit(file, "\nsummary =", '\nrestart = "never"\nsummary =')
        notes = add_witness(project)
        for epoch in (2, 5):
            (notes / f"0.01-{epoch}").write_text("0")

        up(project, code=5)
        up(project, "--failed", code=5)
        up(project, "--failed")

        # Then each try has continued from the break before it
        assert epochs_in(notes) == {"0.01": [*range(EPOCHS)]}, epochs_in(notes)
        return trained_in(project)


def main():
    parts = {"travel": travel, "crashes": crashes}
    options = options_of(parser_of(".lightning_sweep", __doc__), parts)
    with libraries(options.venv) as folder:
        trained = []
        for name in options.names or parts:
            trained += (rows := parts[name](folder))
            best = {row["lr"]: row["epoch"] for row in rows}
            print(f"{name:8} trained each epoch once; best epochs: {best}", flush=True)
        words = "python", "-c", COMPARE, RECIPES / "lightning_sweep/train.py", json.dumps(trained)
        done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=PATIENCE)
        assert done.returncode == 0, done.stderr
        print(f"all {len(trained)} best models equal those of undisturbed trainings")


if __name__ == "__main__":
    sys.exit(main())
