"""Prints laws x providers, and which laws catch each broken one: python -m tests.conformance.matrix"""

import sys
import tempfile
from unittest import SkipTest

from loguru import logger

from cluster_reconciler.executors.conformance import LAWS, LawBroken, check
from tests.conformance import broken_machines, broken_nodes, subjects  # noqa: F401  they fill BROKEN
from tests.conformance.cloud import BROKEN, Cloud, Lawful


def outcome(law, subject):
    try:
        check(law, subject)
    except LawBroken:
        return "BROKEN"
    except SkipTest:
        return "skipped"
    return "holds"


def catching(provider):
    return [law for law in LAWS if outcome(law, Cloud().subject(provider)) == "BROKEN"]


def main():
    logger.disable("cluster_reconciler")
    row, wrong = "{:49}{:9}{:9}{}".format, 0
    print(row("law", "process", "memory", "simulated"))
    with tempfile.TemporaryDirectory() as folder:
        ours = subjects.process(folder), subjects.memory(), Cloud().subject(Lawful)
        for law in LAWS:
            outcomes = [outcome(law, subject) for subject in ours]
            wrong += outcomes.count("BROKEN")
            print(row(law, *outcomes))
    print(f"\n{'broken provider':34}caught by")
    for law, provider in BROKEN.items():
        caught = catching(provider)
        wrong += caught != [law]
        print(f"{provider.__name__:34}{', '.join(caught) or 'NO LAW'}")
    print(f"\n{len(LAWS)} laws, {len(BROKEN)} broken providers, {wrong} unexpected results")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
