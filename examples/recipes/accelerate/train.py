"""Fits a line to random points with accelerate."""

import json
import os
from pathlib import Path

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

accelerator = Accelerator(cpu=not torch.cuda.is_available())
processes = int(os.environ["PET_NNODES"]) * int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
assert accelerator.num_processes == processes, "the members of the gang have not joined"

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
batches = DataLoader(torch.randn(256, 4), batch_size=8)
model, optimizer, batches = accelerator.prepare(model, optimizer, batches)

for points in batches:
    optimizer.zero_grad()
    accelerator.backward((model(points) - points.sum(1, keepdim=True)).square().mean())
    optimizer.step()
accelerator.save_model(model, "model")

if accelerator.is_local_main_process:
    norm = torch.nn.utils.get_total_norm(model.parameters()).item()
    metrics = {"world_size": accelerator.num_processes, "steps": len(batches), "norm": norm}
    Path("metrics.json").write_text(json.dumps(metrics))
accelerator.end_training()
