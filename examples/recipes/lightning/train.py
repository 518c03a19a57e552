"""Fits a line to random points with Lightning."""

import json
import os
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader


class Line(lightning.LightningModule):
    """Learns the sum of a point's coordinates."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, points: torch.Tensor) -> torch.Tensor:
        """The loss of one batch."""
        return (self.layer(points) - points.sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Plain gradient descent."""
        return torch.optim.SGD(self.parameters(), lr=0.05)


members, devices = int(os.environ["PET_NNODES"]), int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(num_nodes=members, devices=devices, max_epochs=1)
assert trainer.world_size == members * devices, "the members of the gang have not joined"

torch.manual_seed(0)
model = Line()
trainer.fit(model, DataLoader(torch.randn(256, 4), batch_size=8))

if trainer.local_rank == 0:
    norm = torch.nn.utils.get_total_norm(model.parameters()).item()
    metrics = {"world_size": trainer.world_size, "steps": trainer.global_step, "norm": norm}
    Path("metrics.json").write_text(json.dumps(metrics))
