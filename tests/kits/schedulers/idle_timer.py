"""Keeps tests from racing the timer that ends a Slurm job or pod soon after its reconciler dies.

Without `unattended`, that takes ten seconds.  A busy host can need longer to start the next
reconciler, so the kits `alice` and `slurm_kit` lift the limit in the reconcilers that they start.
"""

from tests.kits.waiting import NEVER_S

LIFT_IDLE_TIMER = f"""
from cluster_reconciler.executors.providers.remote.agent import link
link.HANG_UP_S = {NEVER_S}
"""
