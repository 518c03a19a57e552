"""Checks the settings in docs/guides/search.md against the real output of Trainer and Lightning.

    python -m tests.proofs.pruning_settings [NAME ...] [--venv FOLDER]

Three trials with different batch sizes run in turn.  The last has a learning rate of 0, and hangs
after its first rung, so the run ends only if that trial is pruned there.
"""

import sys
import tomllib

from cluster_reconciler import connect
from tests.kits.documents import blocks
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import project_in
from tests.proofs.recipes import libraries, options_of

SHAPE = """
name = "{name}"
[groups.trial]
matrix = [{{ lr = 0.01, batch = 4 }}, {{ lr = 0.05, batch = 2 }}, {{ lr = 0, batch = 8 }}]
parallel = 1
copy = "."
command = "python train.py $lr $batch"
outputs = []
retries = 0
"""
DATA = """
import sys, time, torch

lr, batch = float(sys.argv[1]), int(sys.argv[2])
torch.manual_seed(0)
points, layer = torch.randn(80, 4), torch.nn.Linear(4, 1)

def loss_of(points):
    return (layer(points) - points.sum(1, keepdim=True)).square().mean()
"""
TRAINER = """
from transformers import Trainer, TrainingArguments

class Line(torch.nn.Module):
    def forward(self, labels):
        if lr == 0 and self.training and trainer.state.epoch >= 0.6:
            time.sleep(3600)
        return {"loss": loss_of(labels)}

model, data = Line(), [{"labels": point} for point in points]
model.layer = layer
arguments = TrainingArguments(
    "out", learning_rate=lr, per_device_train_batch_size=batch, logging_steps=5, use_cpu=True,
    num_train_epochs=3, eval_strategy="steps", eval_steps=0.1,
)
trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data)
trainer.train()
"""
LIGHTNING = """
import lightning
from lightning.pytorch.loggers import CSVLogger

class Line(lightning.LightningModule):
    def training_step(self, points):
        if lr == 0 and self.current_epoch == 2:
            time.sleep(3600)
        self.log("train_loss", loss := loss_of(points))
        return loss

    def validation_step(self, points):
        self.log("val_loss", loss_of(points))

    def configure_optimizers(self):
        return torch.optim.SGD(layer.parameters(), lr=lr)

data = torch.utils.data.DataLoader(points, batch_size=batch)
lightning.Trainer(max_epochs=10, logger=CSVLogger("."), accelerator="cpu").fit(Line(), data, data)
"""
SCRIPTS = {"Trainer": TRAINER, "Lightning": LIGHTNING}


def check(name, project):
    [settings] = (text for text in blocks("docs/guides/search.md", "toml") if f"# {name}" in text)
    prune = tomllib.loads(settings)["prune"]
    (project.folder / "train.py").write_text(DATA + SCRIPTS[name])
    project.write(SHAPE.format(name=name.lower()) + settings)

    project.up()
    project.finish()

    run = connect(name.lower())
    pruned = {node: cause.step for node, cause in run.results().pruned.items()}
    assert pruned == {"trial-2": prune["after"]}, pruned
    for job in run.series("trial-0", "trial-1"):
        curve = job.series[prune["minimize"]]
        last_epoch = job.series["epoch"].last if "step" in prune else curve.steps[-1]
        assert (len(curve.values), last_epoch, job.note) == (10, prune["last_step"], ""), job
    print(f"{name}: the poor trial was pruned at epoch {prune['after']}", flush=True)


def main():
    options = options_of(parser_of(".pruning_settings", __doc__), SCRIPTS)
    with libraries(options.venv) as folder:
        for name in options.names or SCRIPTS:
            with project_in(folder / name, None) as project:
                check(name, project)


if __name__ == "__main__":
    sys.exit(main())
