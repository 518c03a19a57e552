"""Runs nodes in containers that are rented at Vast.ai.  Read `provider.py` first.

    provider.py      the `Provider`, and its key pair for SSH
    machines.py      the calls that rent, list and destroy; the checks of `doctor`
    api.py           one request, and what its failure means
    requirements.py  what a group asks for
    market.py        the offers that fit, and why there are none
    instances.py     what a row of the listing says about a machine
    label.py         the tags, in the one text that an instance can carry
    start.py         the scripts that run in the container

The provider is imported when it is first used, because checking a shape file does not need it.
"""

lazy from cluster_reconciler.executors.providers.vast.provider import VastProvider

__all__ = ["VastProvider"]
