"""The provider for programs, and for the kind `kubernetes`."""

import os
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.providers.kubernetes.kubeconfig import find
from cluster_reconciler.executors.providers.kubernetes.machines import KubernetesMachines
from cluster_reconciler.executors.providers.kubernetes.manifest import VOLUME
from cluster_reconciler.executors.providers.remote.provider import LOST_AFTER, MachinesProvider


class KubernetesProvider(MachinesProvider):
    """Runs each node in a pod.  See docs/kubernetes.md."""

    def __init__(
        self,
        *,
        kubeconfig: Path | str | None = None,
        context: str | None = None,
        namespace: str | None = None,
        poll_interval: timedelta | float = 0,
        python: str = "python3",
        state_dir: str = f"{VOLUME}/state",
        lost_after: timedelta | float = LOST_AFTER,
        unattended: timedelta | float = 0,
        **others: Any,  # noqa: ANN401
    ) -> None:
        """Make a provider; this connects nowhere.  Durations are timedeltas or seconds.

        Of the first three, what is left out is looked up now, as kubectl would.  `others` are the
        arguments of `MachinesProvider`.  Raises ValueError or ProviderError.
        """
        alone = max(duration("lost_after", lost_after), duration("unattended", unattended))
        self.machines = KubernetesMachines(
            find(os.fspath(kubeconfig or ""), context, namespace),
            python=python,
            alone=alone.total_seconds(),
            poll_interval=duration("poll_interval", poll_interval).total_seconds(),
            stop_time_of=self._stop_time_of,
            is_unused=self._is_unused,
        )
        super().__init__(
            self.machines, python=python, state_dir=state_dir, lost_after=lost_after,
            unattended=unattended, **others,
        )  # fmt: skip

    def _stop_time_of(self, tags: Mapping[str, str]) -> float:
        identity = self._ownership.identity(tags)
        spec = self._spec(identity) if identity else None
        return spec.boot.stop_time.total_seconds() if spec else 0.0

    def _is_unused(self, tags: Mapping[str, str]) -> bool:
        identity = self._ownership.identity(tags)
        rental = self._rentals.get(identity) if identity else None
        return rental is not None and rental.is_new and not rental.has_had_login
