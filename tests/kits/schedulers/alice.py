"""The real command line inside a test cluster, run by a user who is not root."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.kits.docker.engines import children
from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.box import HOME, INSIDE, PATH, UID, USER
from tests.kits.schedulers.kubernetes_cluster import BIN, IMAGE, Kubernetes
from tests.kits.schedulers.machine_clock import MachineClock
from tests.kits.schedulers.queued_jobs import up_with
from tests.kits.schedulers.slurm_cluster import CONFIG, Slurm

CLUSTERS = {"slurm": Slurm, "kubernetes": Kubernetes}
PROGRAM = Path(sys.executable).with_name("cluster-reconciler")
_STEPPED_TIME = """import os, time
time.monotonic = lambda real=time.monotonic: real() + os.path.getsize("{folder}/offset")
"""


class Alice(ExitStack):
    """Her project is `folder`.  Programs in `own_programs` come first on her PATH."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster, self.is_slurm = cluster, isinstance(cluster, Slurm)
        self.folder, self.own_programs = cluster.home / "project", cluster.home / "bin"
        self.log = cluster.folder / "up.log"
        self.log.write_text("")
        for folder in (self.folder, self.own_programs):
            folder.mkdir(exist_ok=True)
            os.chown(folder, UID, UID)
        self.words = [
            *cluster.words(user=True), "env", "-C", f"{HOME}/project",
            f"PATH={HOME}/bin:{BIN}:{PATH}", f"SLURM_CONF={CONFIG}",
            f"KUBECONFIG={INSIDE}/{USER}.json",
        ]  # fmt: skip

    def write(self, text, provider=""):
        """Groups name the provider `cluster`, whose further keys are in `provider`."""
        table = "kind = 'slurm'" if self.is_slurm else f"kind = 'kubernetes'\nimage = '{IMAGE}'"
        (self.folder / "cluster.toml").write_text(
            f"{text}\n[providers.cluster]\n{table}\n{provider}"
        )

    def stepped_clock(self):
        """Return a clock for her machines and commands, and the provider's keys that select it.

        Advance the clock only while the reconciler is frozen or dead.
        """
        clock = MachineClock(self.cluster)
        (self.own_programs / "sitecustomize.py").write_text(
            _STEPPED_TIME.format(folder=clock.folder)
        )
        self.words.append(f"PYTHONPATH={HOME}/bin")
        if self.is_slurm:
            return clock, clock.setting
        (self.folder / "pod.yaml").write_text(json.dumps({"spec": clock.pod_spec()}))
        return clock, f"{clock.setting}\npod_template = 'pod.yaml'"

    def limit_processes(self, limit):
        """Limit her later commands as systemd's TasksMax does, but not her jobs.  Return a function
        that counts the processes and threads that she has been refused.
        """
        group, run = "/sys/fs/cgroup/pids/alice", self.cluster.run
        run(
            "sh",
            "-c",
            f"mkdir {group}; cd {group}; echo {limit} >pids.max; chown {UID} cgroup.procs",
        )
        self.words.insert(1, "--cgroup")
        self.words += ["sh", "-c", f'echo $$ >{group}/cgroup.procs; exec env "$@"', "sh"]
        return lambda: int(run("cat", f"{group}/pids.events").split()[1])

    def count_calls(self):
        """Log her calls of `squeue` and `scontrol`, and return a function that reads the log."""
        log = self.cluster.home / "calls"
        self.run("touch", f"{HOME}/calls")
        for name in "squeue", "scontrol":
            lines = f'echo {name} "$1" >>{HOME}/calls', f'exec /usr/bin/{name} "$@"'
            (self.own_programs / name).write_text("\n".join(["#!/bin/sh", *lines]))
            (self.own_programs / name).chmod(0o755)
        return lambda: log.read_text().splitlines()

    def run(self, *words, code=0):
        done = subprocess.run(
            [*self.words, *words], stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=300, check=False,
        )  # fmt: skip
        assert code in {None, done.returncode}, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def __call__(self, line, code=0):
        return self.run(PROGRAM, *line.split(), code=code)

    def up(self, *options):
        """Starts `up` in the foreground, without the idle timer."""
        return self.start(*up_with(), *options)

    def start(self, *words):
        """Start a reconciler with this command."""
        with self.log.open("a") as log:
            outer = subprocess.Popen(
                [*self.words, *words], stdin=subprocess.DEVNULL, stdout=log,
                stderr=log, start_new_session=True,
            )  # fmt: skip
        up = Up(self.enter_context(outer), self.cluster.until(lambda: children(outer.pid))[0])
        self.callback(up.kill)
        return up

    def nodes(self):
        return json.loads(self("status --json", code=None) or "{}").get("nodes", [])

    def machines(self):
        return [*(self.cluster.jobs() if self.is_slurm else self.cluster.pods())]

    def left(self):
        """Jobs or pods, runs, and the folders of nodes."""
        patterns = "cr-*", "cluster-reconciler/job-*"
        folders = [str(path) for one in patterns for path in paths_under(self.cluster.home, one)]
        return [*self.machines(), *json.loads(self("ps --json"))["runs"], *folders]


class Up:
    def __init__(self, outer, pid):
        self.outer, self.pid = outer, pid

    def kill(self):
        if self.outer.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
        self.outer.wait()

    def interrupt(self):
        os.kill(self.pid, signal.SIGINT)
        return self.outer.wait(300)


@contextmanager
def alice_on(kind, folder, **options):
    """After a failure it shows the end of the log of `up`."""
    with CLUSTERS[kind](folder, **options) as cluster, Alice(cluster) as alice:
        try:
            yield alice
        except BaseException:
            print(*alice.log.read_text().splitlines()[-40:], sep="\n")
            raise
