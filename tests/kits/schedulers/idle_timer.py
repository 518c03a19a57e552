"""Keeps tests from racing the timer that ends a Slurm job or pod soon after its reconciler dies.

Without `unattended`, that takes ten seconds.  A busy host can need longer to start the next
reconciler, so the kits lift the limit in every reconciler that a test may kill.
"""

from tests.kits.waiting import NEVER_S

LIFT_IDLE_TIMER = f"""
from cluster_reconciler.executors.providers.remote.agent import link
link.HANG_UP_S = {NEVER_S}
"""
