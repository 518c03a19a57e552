"""The command line, with a log of what it asks its machines.  It works with release 0.10.0, too.

python -P tapped_reconciler.py LOG FAULT ARGUMENT...

The log is the evidence of `outage_sweep`.  It is taken where a request leaves for the machine, so it
does not depend on the product's own record of start requests.  FAULT is a key of `FAULTS`, or empty.
"""

import json
import sys
from unittest.mock import patch

FAULTS = {
    "unrecorded-starts": "cluster_reconciler.executors.providers.remote.agent.start_evidence"
    ".StartEvidence.record_request"
}
"""The function that each planted fault replaces with one that does nothing."""


def planted(fault):
    """Return the patch of a fault.  Starting it raises an error if the target has moved."""
    return patch(FAULTS[fault], lambda *_values, **_options: None)


def tap(log):
    """Note each start request before it is sent, and what a machine has when it is attached."""
    from cluster_reconciler.executors.providers.remote.agent.link import Link

    def note(what, folder):
        with open(log, "a") as file:
            file.write(f"{json.dumps([what, folder])}\n")

    async def ask(link, what, real=Link.ask, **fields):
        if what == "start":
            note("start", fields["name"])
        answer = await real(link, what, **fields)
        if what == "attach":
            note(
                "has files" if answer["code"] and answer["inputs"] else "lacks files",
                fields["name"],
            )
        return answer

    Link.ask = ask


if __name__ == "__main__":
    try:
        from cluster_reconciler.actors.interfaces.cli.program import run
    except ModuleNotFoundError:  # `--build` may be a release up to 0.11.0.
        from cluster_reconciler.actors.cli.program import run

    _, path, fault, *sys.argv[1:] = sys.argv
    tap(path)
    if fault:
        planted(fault).start()
    sys.exit(run())
