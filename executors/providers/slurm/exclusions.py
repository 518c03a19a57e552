"""Finds out whether a queued job that excludes hosts has another host left in service.

The job's pending reason cannot tell, and neither can a failed `sbatch --test-only`.  Both are the
same for hosts that are down as for hosts that are promised to others.  So `sinfo` names the hosts
that are out of service, and Slurm judges whether it would accept the job without those.
"""

import math
import re
from collections.abc import Collection, Sequence
from functools import lru_cache
from time import monotonic

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm import diagnosis
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.request import SlurmOptions, with_excluded_hosts

_OUT_OF_SERVICE = "(down|drain|drng|failg?|inval)[^@^]*"
"""Matches the states of a host that needs an administrator.  "@" and "^" mark a mere reboot."""
_NO_FIT = re.compile("configuration (is )?not available|can not be satisfied|More processors")


class ExcludingJobs:
    """Checks our queued jobs that exclude hosts.  Jobs with equal options share an answer."""

    def __init__(self, clients: SlurmCommands, gap_s: float) -> None:
        """Ask Slurm the same question at most once in `gap_s` seconds."""
        self.options: dict[str, Sequence[str]] = {}
        """The `sbatch` options of each job, by its id."""
        self._clients, self._gap_s = clients, gap_s
        self._answers: dict[object, tuple[float, bool]] = {}
        self._is_refused = lru_cache(self._submit_trial)

    def needs_hosts(self, job: str, suspects: Collection[str], *, is_overdue: bool) -> bool:
        """Return whether the job is known to fit no host in service, except among `suspects`.

        A reservation may last for ever, so its hosts stop counting once the job `is_overdue`.
        """
        words = tuple(word for word in self.options.get(job, ()) if word != "--hold")
        asked_at, answer = self._answers.get((words, is_overdue), (-math.inf, False))
        if words and monotonic() >= asked_at + self._gap_s:
            try:
                answer = self._ask(words, suspects, _OUT_OF_SERVICE + "|resv" * is_overdue)
            except ProviderError:
                answer = False
            self._answers[words, is_overdue] = monotonic(), answer
        return answer

    def _ask(self, words: Sequence[str], suspects: Collection[str], states: str) -> bool:
        """Return whether the job needs a suspect, if hosts in these `states` cannot take it."""
        output = self._clients.output("sinfo", "--all", "--Node", "--noheader", "-ohost|%N|%t")
        hosts = re.findall(r"(?m)^host\|(\S+)\|(\S+)$", output)
        out = {host for host, state in hosts if re.fullmatch(states, state)}
        if not out or out.issuperset(suspects) or diagnosis.has_planned_start(self._clients, words):
            return False
        return self._is_refused(tuple(with_excluded_hosts(words, sorted(out))))

    def _submit_trial(self, words: Sequence[str]) -> bool:
        """Submit and cancel a trial job, and return whether Slurm refused it for lack of hosts."""
        try:
            diagnosis.submit_test_job(self._clients, SlurmOptions(), words)
        except ProviderError as error:
            if not _NO_FIT.search(str(error)):
                raise
            return True
        return False
