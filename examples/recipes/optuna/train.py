"""Imitates a training of 20 epochs.  The arguments are the learning rate and the batch size."""

import math
import sys
import time

lr, batch = float(sys.argv[1]), int(sys.argv[2])
floor = abs(math.log10(lr / 1e-3)) + abs(math.log10(batch / 32))
for epoch in range(1, 21):
    time.sleep(0.3)
    print(f"epoch {epoch}: val loss {floor + 1 / epoch:.4f}")
