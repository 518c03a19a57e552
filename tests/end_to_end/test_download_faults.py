"""A sweep on one GPU of a real SSH host, in which each fault strikes while one task's outputs are
downloading and the next task already runs.
"""

import filecmp
import json
import os
import subprocess
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.kits.clouds.vast_kit import PROGRAM, environment
from tests.kits.gpus.kit import A100, Machine, lines
from tests.kits.node_python import node_python
from tests.kits.ssh.hosts import QUICK, Lab, lacks
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server

TASKS, MODEL_BYTES = 8, 8_000_000
SCRIPT = f"""set -e
me=$CLUSTER_RECONCILER_NODE
exec 9>"$SIGNS/gpu-$CUDA_VISIBLE_DEVICES"
flock -n 9 || echo "$me shares its GPU" >>"$SIGNS/faults"
cmp -s data/images "$SIGNS/data/images" || echo "$me has a damaged input" >>"$SIGNS/faults"
[ ! -e model ] || [ -e "$SIGNS/$me.model" ] || echo "$me has another's model" >>"$SIGNS/faults"
echo "$me" >>"$SIGNS/starts"
until rm "$SIGNS/$me.end" 2>/dev/null; do sleep 0.05; done
head -c {MODEL_BYTES} /dev/urandom | tee "$SIGNS/$me.model" >model
"""
"""A task reports what it finds wrong, waits for its sign, and leaves a copy of its result."""


class Sweep(ExitStack):
    """Its outputs folder is a small disk, which only its commands see."""

    def __init__(self, folder, slots):
        super().__init__()
        self.folder, self.project = folder, folder / "project"
        self.env = os.environ | environment(folder)
        lab, gpu = self.enter_context(Lab(folder / "lab", QUICK)), Machine(folder / "gpu", [A100])
        path = f"{gpu.bin}:{os.path.dirname(node_python())}:/usr/bin:/bin"
        self.host = lab.host(f"SetEnv HOME={lab.folder}/h0 PATH={path}")
        self.line = SlowLine(lab, self.host)
        (folder / "data").mkdir()
        (folder / "data/images").write_bytes(os.urandom(100_000))
        (self.project / "outputs").mkdir(parents=True)
        (self.project / "cluster.toml").write_text(
            f"name = 'sweep'\n[providers.ssh]\nhosts = ['h0']\nssh_config = '{lab.config}'\n"
            f"{slots}\n[groups.trial]\nprovider = 'ssh'\ngpu = 'A100'\ncount = {TASKS}\n"
            f"command = '''{SCRIPT}'''\nenv.SIGNS = '{folder}'\ninputs.data = '{folder}/data'\n"
            "outputs = ['model']\n"
        )
        mount = "mount -t tmpfs -o size=128m none outputs && echo && exec cat"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = subprocess.Popen(["unshare", "-m", "sh", "-c", mount], cwd=self.project, **pipes)
        self.enter_context(holder).stdout.readline()
        self.program = "nsenter", f"--target={holder.pid}", "--mount", "--wd", *PROGRAM
        self.outputs = Path(f"/proc/{holder.pid}/root{self.project}/outputs")

    def up(self):
        with (self.folder / "log").open("a") as log:
            self.reconciler = subprocess.Popen(
                [*self.program, "up"],
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.enter_context(self.reconciler)
        self.callback(self.reconciler.kill)

    def kill(self):
        self.reconciler.kill()
        self.reconciler.wait()

    def run(self, *words):
        done = subprocess.run(
            [*self.program, *words], env=self.env, capture_output=True, text=True,
            timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0 or words[0] == "status", done.stdout + done.stderr
        return done.stdout

    def nodes(self):
        return json.loads(self.run("status", "--json") or "{}").get("nodes", ())

    def node(self, name):
        return next((node for node in self.nodes() if node["node"] == name), {})

    def said(self):
        return (self.folder / "log").read_text()

    def starts(self):
        return lines(self.folder / "starts")

    def end_task(self):
        """Let the running task end.  Return its name, and that of the next one once it runs."""
        before = until(self.starts, self.said)
        (self.folder / f"{before[-1]}.end").touch()
        return before[-1], until(lambda: self.starts()[len(before) :], self.said)[0]

    def await_errors(self, text, *names):
        until(lambda: all(text in (self.node(one).get("error") or "") for one in names), self.said)

    def has_result(self, name):
        model = self.outputs / name / "model"
        return model.exists() and filecmp.cmp(model, self.folder / f"{name}.model", shallow=False)

    @contextmanager
    def during_download(self):
        """Yield the names of a task whose download is held up, and of the task that runs now."""
        with self.line.trickling_after(MODEL_BYTES // 8, from_host=True):
            ended, running = self.end_task()
            assert self.node(ended)["state"] == "finishing"
            assert not self.has_result(ended)
            yield ended, running
        until(lambda: self.has_result(ended), self.said)

    @contextmanager
    def full_disk(self):
        with suppress(OSError), (self.outputs / "ballast").open("wb", 0) as ballast:
            while True:
                ballast.write(bytes(2**20))
        yield
        (self.outputs / "ballast").unlink()


@pytest.fixture(params=["slots = 1", ""], ids=["one slot", "placed by GPUs"])
def sweep(request, tmp_path):
    if os.getuid() != 0:
        lacks("root, for a mount namespace")
    with Sweep(tmp_path, request.param) as made:
        yield made


def test_every_result_is_right_despite_kills_restarts_cancels_and_a_full_disk(sweep):
    sweep.up()

    # when the reconciler is killed twice
    with sweep.during_download() as (ended, _):
        for _ in range(2):
            sweep.kill()
            sweep.up()
            until(lambda: sweep.node(ended).get("wait_kind") == "fetch", sweep.said)

    # when the task that downloads is cancelled, which keeps its result
    with sweep.during_download() as (ended, _):
        sweep.run("cancel", ended)

    # when the running task is cancelled
    with sweep.during_download() as (_, cancelled):
        sweep.run("cancel", cancelled)
    until(lambda: sweep.starts()[-1] != cancelled, sweep.said)

    # when the task that downloads is restarted
    with sweep.during_download() as (restarted, _):
        sweep.run("restart", restarted, "--no-wait")

    # when the user's disk is full, then no further task starts that could fill the host's disk
    with sweep.full_disk():
        ended, running = sweep.end_task()
        (sweep.folder / f"{running}.end").touch()
        sweep.await_errors("No space", ended, running)
        sweep.kill()
        sweep.up()
        sweep.await_errors("No space", ended, running)
        until(lambda: {node["wait_kind"] for node in sweep.nodes()} & {"gpus", "slot"}, sweep.nodes)
        assert len(sweep.host.places()) == 2
    until(lambda: sweep.starts()[-1] != running and sweep.has_result(running), sweep.said)

    # when the other tasks end
    names = [f"trial-{number}" for number in range(TASKS)]
    for name in names:
        (sweep.folder / f"{name}.end").touch()

    # then
    assert sweep.reconciler.wait(DEADLINE_S) == 0, sweep.said()
    assert Counter(sweep.starts()) == Counter([*names, restarted])
    assert [name for name in names if not sweep.has_result(name)] == [cancelled]
    assert not lines(sweep.folder / "faults")
    assert not sweep.host.places()
