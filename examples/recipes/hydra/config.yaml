seed: 0
steps: 20
optimizer:
  lr: 0.001
