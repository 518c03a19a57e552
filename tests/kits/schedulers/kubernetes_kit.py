"""A user of the test cluster, with a project folder and the real command line."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.kits.cli.in_process import printed_by
from tests.kits.schedulers.kubernetes_cluster import IMAGE
from tests.kits.schedulers.machine_clock import MachineClock
from tests.kits.waiting import DEADLINE_S, until

PROGRAM = (sys.executable, "-m", "cluster_reconciler")
SERVICE = "command = 'echo started; exec sleep 1000'\nstop_time = '1s'"
JOB = "restart = 'on-failure'\nretries = 0"


class Project:
    """Its kubeconfig is a copy, which a test may change."""

    def __init__(self, folder, cluster):
        self.cluster, self.folder, self.log = cluster, folder / "project", folder / "log"
        self.kubeconfig, self.process = folder / "kubeconfig", None
        self.kubeconfig.write_text(cluster.kubeconfig.read_text())
        self.env = {**os.environ, "KUBECONFIG": str(self.kubeconfig)}
        self.folder.mkdir()
        self.log.touch()

    def write(self, top="", provider="", image=IMAGE, **groups):
        tables = (f"[groups.{name}]\nprovider = 'k'\n{keys}\n" for name, keys in groups.items())
        (self.folder / "cluster.toml").write_text(
            f"name = 'train'\n{top}\n[providers.k]\nkind = 'kubernetes'\nimage = '{image}'\n"
            f"{provider}\n{''.join(tables)}"
        )

    def template(self, name="pod.yaml", **spec):
        (self.folder / name).write_text(json.dumps({"spec": spec}))
        return f"pod_template = '{name}'"

    def stepped_clock(self, containers=(), **spec):
        """Return a clock for the pods, and the provider's keys that make them use it.

        The arguments are added to the pod template.
        """
        clock = MachineClock(self.cluster)
        template = self.template(**clock.pod_spec(containers), **spec)
        return clock, f"{clock.setting}\n{template}"

    @contextmanager
    def editing_kubeconfig(self):
        yield (content := json.loads(self.kubeconfig.read_text()))
        (new := self.kubeconfig.with_suffix(".new")).write_text(json.dumps(content))
        new.replace(self.kubeconfig)

    def run(self, *words, code=0):
        """All that it has printed.  `code=None` accepts any exit code."""
        done = subprocess.run(
            [*PROGRAM, *words], cwd=self.folder, env=self.env, stdin=subprocess.DEVNULL, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        assert code in {None, done.returncode}, done.stdout
        return done.stdout

    def up(self, *words):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*PROGRAM, "up", "--logs", *words], cwd=self.folder, env=self.env, stdout=log,
                stderr=log, stdin=subprocess.DEVNULL, start_new_session=True,
            )  # fmt: skip

    def said(self):
        return self.log.read_text()

    def says(self, text, times=1):
        """Waits until `up` has."""
        has_ended = self.process.poll
        until(
            lambda: has_ended() is not None or self.said().count(text) >= times,
            text,
        )
        assert self.said().count(text) >= times

    def shows(self, *texts):
        """Wait until the output of `status` contains all the texts."""

        def status():
            config = str(self.kubeconfig)
            return "".join(printed_by("status", "--json", folder=self.folder, KUBECONFIG=config))

        def shows_all():
            output = status()
            return all(text in output for text in texts)

        until(shows_all, status)

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()


@contextmanager
def project_on(cluster, folder):
    """At the end it prints the log, which pytest shows after a failure."""
    project = Project(Path(folder), cluster)
    try:
        yield project
    finally:
        project.kill()
        print(*project.said().splitlines()[-40:], sep="\n")
