"""Fits the slope of a line, with settings from Hydra."""

import json
import random
from pathlib import Path

import hydra
from omegaconf import DictConfig


@hydra.main(config_path=".", config_name="config", version_base=None)
def main(config: DictConfig) -> None:
    """The right slope is 3."""
    random.seed(config.seed)
    slope = 0.0
    for _ in range(config.steps):
        x = random.gauss(0, 1)
        slope -= config.optimizer.lr * 2 * x * (slope * x - 3 * x)
    Path("metrics.json").write_text(json.dumps({"error": abs(slope - 3)}))


if __name__ == "__main__":
    main()
