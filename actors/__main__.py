"""`python -m cluster_reconciler.actors`: the command line."""

import sys

from cluster_reconciler.actors.interfaces.cli.program import run

if __name__ == "__main__":
    sys.exit(run())
