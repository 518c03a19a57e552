"""The column of Slurm."""

import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.kits.schedulers.box import HOST_LOCAL, INSIDE, USER
from tests.kits.troubles.site import NOT_RENTED, Impossible, Site
from tests.kits.troubles.stage import Stage


class Slurm(Site):
    """A machine is a Slurm job, which is taken by preemption.

    The user comes through a login node, and `state_dir` is on each compute node's own disk.  The
    cluster needs two hosts.
    """

    kind = "slurm"
    taken_cause = "preempted"
    death_cause = "137.*memory"
    take_spot_while_booting = NOT_RENTED
    stop = Impossible("a Slurm job that has ended never starts again")
    move = Impossible("`srun` reaches a Slurm job by its id, through the controller")

    def __init__(self, folder, cluster):
        super().__init__(folder)
        self._cluster, self._config = cluster, folder / "ssh_config"
        self._cancels = False

    def open(self):
        shared = Path(tempfile.mkdtemp(prefix="stage-", dir=self._cluster.folder))
        self.stage = Stage(shared, f"{INSIDE}/{shared.name}", '[ -n "$SLURM_JOB_ID" ]')
        self._config.write_text(self._cluster.ssh_config().read_text())
        self.provider |= {"login": "login", "ssh_config": str(self._config)}
        self.provider |= {"state_dir": HOST_LOCAL, "poll_interval": "1s"}
        self._earlier = self._started_jobs()

    def _jobs(self, field, states):
        words = "squeue", f"-ho{field}", f"--states={states}", f"--user={USER}"
        return {*self._cluster.admin(*words).split()}

    def _started_jobs(self):
        """A job that excludes every host is withdrawn at once, and is no machine."""
        return {job for job in self._jobs("%i@%N", "all") if not job.endswith("@")}

    def machines(self):
        return len(self._started_jobs() - self._earlier)

    @contextmanager
    def outage(self):
        before = self._config.read_text()
        self._config.write_text(f"ProxyCommand false\n{before}")
        logins = self._cluster.run("pgrep", "-u", USER, "-x", "sshd").split()
        self._cluster.run("sh", "-c", f"kill -KILL {' '.join(logins)}")
        yield
        self._config.write_text(before)

    @contextmanager
    def take(self):
        self._preempt()
        yield

    def take_for_good(self):
        self._preempt()
        return self.taken_cause

    def _preempt(self):
        [host] = self._jobs("%N", "RUNNING")
        urgent = "--partition=urgent", "--exclusive", f"--nodelist={host}", "--output=/dev/null"
        self._cluster.admin("sbatch", *urgent, "--wrap=true")

    def add_spare_machine(self):
        """The hosts have room for another Slurm job."""

    def break_first_host(self):
        """Slurm fills its hosts in order."""
        first = self._cluster.hosts[0]
        small = f"mkdir -p {HOST_LOCAL} && mount -t tmpfs -o size=2m,mode=1777 none {HOST_LOCAL}"
        self._cluster.on_host(first, "sh", "-c", small)
        undo = f"umount -l {HOST_LOCAL} && rmdir {HOST_LOCAL}"
        self.callback(self._cluster.on_host, first, "sh", "-c", undo)
        return "No space left on device"

    def break_all_machines(self):
        """Python works on the login node, but the compute nodes have another CPU."""
        self.stage.use_python_of_another_cpu()
        return "Exec format error"

    @contextmanager
    def break_machines_for_a_while(self):
        """An administrator's script cancels each Slurm job before the first login."""
        self.stage.offer_ticket("login")
        self._cancels = True
        yield "cancelled"
        self._cancels = False
        self.stage.withdraw("login")

    def tend(self):
        if self._cancels and self.stage.is_taken("login"):
            self.stage.offer_ticket("login")
            self._cluster.admin("scancel", *self._jobs("%i", "RUNNING"))

    def ask_for_browser(self):
        self.proxy_ssh_through(self.stage.browser_login())


class SlurmWithSharedDisk(Slurm):
    """`state_dir` is in the user's home, as by default, so the login node can read the outputs."""

    starts_jobs_alone = True
    """If the machine takes its stored start before the first login, the "upload" is its own copy of
    the code.  The command then begins even in an outage, so the machine is waited for.
    """

    take_for_good = Impossible("the outputs stay on the shared disk")
    break_first_host = Impossible("the shared disk is equally full for all hosts")

    def open(self):
        super().open()
        del self.provider["state_dir"]

    @contextmanager
    def stop(self):
        """The outputs are then fetched from the login node, so nothing needs to be reported."""
        self._preempt()
        self._cluster.until(lambda: not self._jobs("%i", "RUNNING,COMPLETING"))
        yield ""
