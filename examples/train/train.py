"""Trains a small classifier with DistributedDataParallel, and resumes after any interruption.

It knows nothing of cluster-reconciler, and also runs under `torchrun`.  With the same number of
ranks on the same kind of processor, the weights are the same bit for bit, interrupted or not.
"""

import argparse
import hashlib
import math
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

ARMS, BATCH = 3, 64


def spiral(seed: int, size: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Noisy points on the arms of a spiral, and the arm of each."""
    random = torch.Generator().manual_seed(seed)
    arm = torch.randint(ARMS, (size,), generator=random)
    radius = torch.rand(size, generator=random)
    angle = 2 * math.pi * (arm / ARMS + radius) + 0.3 * torch.randn(size, generator=random)
    return torch.stack([radius * angle.cos(), radius * angle.sin()], dim=1), arm


def save(value: object, path: Path) -> None:
    """Replace the file in one step, so that a kill or a power cut leaves the old or the new one."""
    partial = path.with_suffix(f".{dist.get_rank()}.partial")
    with partial.open("wb") as file:
        torch.save(value, file)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)


def resume(checkpoint: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Load the newest checkpoint that any rank has, and return its step.

    A rank that was killed just before it saved has an older one, and a rank on a new machine has
    none.  All ranks have the same state after a step, so anyone's checkpoint serves for all.
    """
    own = torch.load(checkpoint) if checkpoint.exists() else {"step": 0}
    steps = [0] * dist.get_world_size()
    dist.all_gather_object(steps, own["step"])
    if not any(steps):
        return 0
    newest = [own]
    dist.broadcast_object_list(newest, src=steps.index(max(steps)))
    model.load_state_dict(newest[0]["model"])
    optimizer.load_state_dict(newest[0]["optimizer"])
    say(f"resuming after step {max(steps)}; the ranks had {steps}")
    return max(steps)


def train(steps: int, save_every: int) -> nn.Module:
    """Run the steps that are left, and return the model."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, ARMS)
    )
    optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
    checkpoint = Path(f"checkpoint-{rank}.pt")
    done = resume(checkpoint, model, optimizer)
    shared = DistributedDataParallel(model)

    # DDP reorders its gradient buffer after the first backward pass, which changes how the sums
    # are rounded.  With this unused pass, the first step after a restart rounds like any other.
    cross_entropy(shared(torch.zeros(1, 2)), torch.zeros(1, dtype=torch.long)).backward()

    for step in range(done + 1, steps + 1):
        # A batch depends only on step and rank, so the checkpoint needs no random state.
        points, arms = spiral(step * ranks + rank, BATCH)
        optimizer.zero_grad()
        loss = cross_entropy(shared(points), arms)
        loss.backward()
        optimizer.step()
        if step % save_every == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            save({"step": step, **state}, checkpoint)
            say(f"step {step}: loss {loss.item():.3f}")
    return model


def say(text: str) -> None:
    """Print on rank 0 only."""
    if dist.get_rank() == 0:
        print(text, flush=True)


def main() -> None:
    """Train, and write model.pt on every rank."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--save-every", type=int, default=100)
    options = parser.parse_args()

    torch.set_num_threads(1)  # Rounding depends on the number of threads.
    dist.init_process_group("gloo")
    model = train(options.steps, options.save_every)
    save(model.state_dict(), Path("model.pt"))

    points, arms = spiral(0, 2000)
    accuracy = (model(points).argmax(dim=1) == arms).float().mean()
    weights = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
    say(f"accuracy {accuracy:.1%}, weights {hashlib.sha256(weights).hexdigest()[:16]}")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
