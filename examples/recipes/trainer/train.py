"""Trains a tiny GPT-2 on random tokens with Hugging Face's Trainer, from its last checkpoint."""

import argparse
import json
import os
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=1)
epochs = parser.parse_args().epochs

set_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2))
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 16))]

on_cpu = not torch.cuda.is_available()
arguments = TrainingArguments(
    "ckpt", num_train_epochs=epochs, save_steps=20, save_total_limit=2, use_cpu=on_cpu
)
processes = int(os.environ["PET_NNODES"]) * int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
assert arguments.world_size == processes, "the members of the gang have not joined"

trainer = Trainer(model, arguments, train_dataset=data)
os.makedirs("ckpt", exist_ok=True)
last = get_last_checkpoint("ckpt")
print(f"begins from {last}", flush=True)
trainer.train(resume_from_checkpoint=last)
trainer.save_model("model")

if arguments.local_process_index == 0:
    norm = torch.nn.utils.get_total_norm(model.parameters()).item()
    metrics = {"world_size": arguments.world_size, "steps": trainer.state.global_step, "norm": norm}
    Path("metrics.json").write_text(json.dumps(metrics))
