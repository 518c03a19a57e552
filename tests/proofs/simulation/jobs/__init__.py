"""The simulation of groups with a lifecycle: `python -m tests.proofs.simulation --jobs`.

Here "life" has two meanings. A `Scenario` is what the rest of the simulation calls a life, and a life
is one start of a command on a machine.
"""
