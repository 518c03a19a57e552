"""Finds the excluded hosts that have left the cluster, so that pods stop excluding them.

Karpenter adds no host for a pod whose required affinity has `matchFields`.  It also refuses the
label `kubernetes.io/hostname`, which need not be the host's name anyway.
"""

import math
from time import monotonic
from urllib.parse import quote

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.kubernetes.kubectl import Kubectl
from cluster_reconciler.executors.providers.kubernetes.states import ASK_MAX_S


class DepartedHosts:
    """Asks whether hosts have left the cluster, and keeps each answer for a minute."""

    def __init__(self, kubectl: Kubectl) -> None:
        self._kubectl = kubectl
        self._answers: dict[str, tuple[float, bool]] = {}

    def has_left(self, host: str) -> bool:
        """Return whether the server confirms that it has no such host.

        The answer is False after any error, as for a user who may not list nodes.
        """
        asked_at, has_left = self._answers.get(host, (-math.inf, False))
        if monotonic() >= asked_at + ASK_MAX_S:
            path = f"/api/v1/nodes?fieldSelector=metadata.name%3D{quote(host)}"
            try:
                has_left = not self._kubectl.request("get", path)["items"]
            except ProviderError:
                has_left = False
            self._answers[host] = monotonic(), has_left
        return has_left
