"""A sweep with `retries = 0` meets network outages and kills of its reconciler, on a real sshd or on
real Kubernetes.  Kubernetes needs root.

No command may begin twice.  A task may fail only if, on the machine on which it failed,

- a request to start it was sent, or
- its reconciler had inherited the machine, which had not shown that the upload was incomplete, or
- the task had already lost ten machines.

The commands themselves note that they begin, and `tapped_reconciler` notes the requests.  The seed
chooses the order of the troubles, their moments and their lengths.

A command that its keeper stops for lack of contact is continued even with `retries = 0`, so here the
commands end by themselves soon after a trouble begins.  With `--never` they run on until they are
stopped, and the group has `restart = "never"`.
"""

import compileall
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.kits.releases import unpack
from tests.kits.schedulers.alice import Up, alice_on
from tests.kits.schedulers.box import INSIDE
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until
from tests.proofs import tapped_reconciler
from tests.proofs.command_line import parser_of
from tests.proofs.outage_network import Network

PARALLEL, RATION = 3, 10
RATE, UPLOAD_BYTES = 400_000, 1_500_000
SILENCE_S, LOST_AFTER_S, UNATTENDED_S = 10, 5, 10
UPLOAD_LOST_S = SILENCE_S + 3
"""The seconds after a connection has broken by which an upload's machine is given up."""
COMMAND_LOST_S = 2 * SILENCE_S + UNATTENDED_S + 8
"""The same for a machine on which a command may be running."""

TASK = """mark=$(cat /proc/sys/kernel/random/uuid)
echo "$CLUSTER_RECONCILER_NODE $mark" >>"$1/begun"
until [ -e "$1/end-$CLUSTER_RECONCILER_NODE" ] || [ -e "$1/end" ]; do sleep 0.2; done
echo "$mark" >result
"""
FILE = f"""
name = "outages"
unattended = "{UNATTENDED_S}s"
[groups.task]
provider = "cluster"
matrix.sample.files = "samples/*"
parallel = {PARALLEL}
copy = "code"
command = 'sh task.sh {{witness}} "$sample"'
stop_time = "1s"
outputs = ["result"]
"""
NO_RETRIES, NEVER = "restart = 'on-failure'\nretries = 0\n", "restart = 'never'\n"


class SshPlace:
    """Two hosts.  `folder` is the project, and `inside` the path by which the tasks reach `top`."""

    def __init__(self, stack, top, network):
        self.top, self.inside, self.folder = top, top, top / "project"
        self.folder.mkdir()
        self.lab = stack.enter_context(Lab(top / "lab", QUICK))
        for host in self.lab.host(), self.lab.host():
            port = network.relay_to(host.port)
            self.lab.configure_first(f"Host {host.name}\n Port {port}")
            with self.lab.known_hosts.open("a") as file:
                file.write(f"[{host.address}]:{port} {self.lab.host_key}")
        self._stack = stack

    def write(self, text, provider):
        hosts = f"hosts = ['h0', 'h1']\nslots = {PARALLEL}\nssh_config = '{self.lab.config}'"
        table = f"[providers.cluster]\nkind = 'ssh'\n{hosts}\n{provider}"
        (self.folder / "cluster.toml").write_text(f"{text}\n{table}")

    def start(self, *words):
        env = os.environ | {"XDG_STATE_HOME": f"{self.top}/state"}
        process = subprocess.Popen(words, cwd=self.folder, env=env, stdin=subprocess.DEVNULL)
        up = Up(self._stack.enter_context(process), process.pid)
        self._stack.callback(up.kill)
        return up


class KubernetesPlace:
    """The same for the test cluster.  The network is that between `kubectl` and the API server."""

    def __init__(self, stack, top, network):
        self.alice = stack.enter_context(alice_on("kubernetes", top))
        self.top, self.inside, self.folder = top, INSIDE, self.alice.folder
        self.start, cluster = self.alice.start, self.alice.cluster
        port = network.relay_to(6443, cluster.pid)
        config = cluster.write(
            "relayed.json", cluster.kubeconfig.read_text().replace(":6443", f":{port}")
        )
        self.alice.words.append(f"KUBECONFIG={config}")

    def write(self, text, provider):
        path = f"{INSIDE}/witness"
        node = {"name": "node", "volumeMounts": [{"name": "witness", "mountPath": path}]}
        spec = {"containers": [node], "volumes": [{"name": "witness", "hostPath": {"path": path}}]}
        (self.folder / "pod.yaml").write_text(json.dumps({"spec": spec}))
        self.alice.write(text, f"{provider}\npod_template = 'pod.yaml'")


PLACES = {"ssh": SshPlace, "kubernetes": KubernetesPlace}


def lines_of(path):
    """Return the whole lines of a file that may be missing, or still being written."""
    return path.read_text().split("\n")[:-1] if path.exists() else []


class Reconciler:
    """What one call of `up` has printed, and what it has asked its machines."""

    def __init__(self, witness, number):
        self.output, self.tap = witness / f"up-{number}", witness / f"tap-{number}"

    def printed(self, kind):
        objects = (json.loads(line) for line in lines_of(self.output) if line.startswith("{"))
        return [one.get(kind, one) for one in objects if one["type"] == kind]

    def attempts(self, *kinds):
        """Return the node of each attempt that has had an event of one of these kinds."""
        events = self.printed("event")
        return {event["attempt"]: event["node"] for event in events if event["kind"] in kinds}

    def noted(self, what):
        """Return the attempts of which the tap has noted this."""
        folders = (folder for noted, folder in map(json.loads, lines_of(self.tap)) if noted == what)
        return {int(re.search(r"(\d+)(-[0-9a-f]{12})?$", folder)[1]) for folder in folders}

    def uploads(self):
        return self.noted("lacks files") - self.noted("start") - self.ended()

    def ended(self):
        return self.attempts("failed", "succeeded", "deleting").keys()


def why_it_may_fail(task, attempt, reconcilers):
    """Return the exception that lets a task fail on this attempt, or "" if there is none."""
    if any(attempt in one.noted("start") for one in reconcilers):
        return "was asked to start"
    # A reconciler that is killed at once may not have printed the failure.
    judges = [one for one in reconcilers if attempt in one.attempts("failed", "given_up")]
    judge = (judges or reconcilers)[-1]
    if attempt not in {*judge.attempts("inserted", "restarted"), *judge.noted("lacks files")}:
        return "was inherited"
    return "had lost ten machines" * (count_machines(task, reconcilers) > RATION)


def tasks_of_attempts(reconcilers):
    events = (event for one in reconcilers for event in one.printed("event"))
    return {event["attempt"]: event["node"] for event in events if event["attempt"]}


def count_machines(task, reconcilers):
    return [*tasks_of_attempts(reconcilers).values()].count(task)


class Sweep:
    def __init__(self, place, network, seed, build, fault):
        self.place, self.network, self.chance = place, network, random.Random(seed)
        self.build, self.fault = build, fault
        self.witness, self.reconcilers, self.up = place.top / "witness", [], None
        self.witness.mkdir()
        self.witness.chmod(0o777)
        self.met, self.released, self.ends_commands = Counter(), set(), True

    def write(self, tasks, keys):
        folder = self.place.folder
        for name in "code", "samples":
            (folder / name).mkdir()
        (folder / "code/task.sh").write_text(TASK)
        for number in range(tasks):
            (folder / f"samples/{number:03}").write_bytes(self.chance.randbytes(UPLOAD_BYTES))
        self.ends_commands = NEVER not in keys
        text = FILE.format(witness=f"{self.place.inside}/witness")
        self.place.write(text + keys, f"lost_after = '{LOST_AFTER_S}s'")

    def start(self):
        self.reconcilers.append(Reconciler(self.witness, len(self.reconcilers)))
        paths = self.reconcilers[-1].output, self.reconcilers[-1].tap
        output, tap = (f"{self.place.inside}/witness/{path.name}" for path in paths)
        self.up = self.place.start(
            "sh", "-c", 'exec "$@" >"$0" 2>&1', output, "env", f"PYTHONPATH={self.build}",
            sys.executable, "-P", tapped_reconciler.__file__, tap, self.fault, "up", "--json",
        )  # fmt: skip

    def begun(self):
        return [line.split() for line in lines_of(self.witness / "begun")]

    def running(self):
        """Return the tasks whose commands have begun, and are neither released nor given up."""
        return sorted({task for task, _ in self.begun()} & self.requested() - self.released)

    def requested(self):
        """Return the tasks whose start was requested on a machine that is not given up."""
        asked = set().union(*(one.noted("start") for one in self.reconcilers))
        asked = asked.difference(*(one.ended() for one in self.reconcilers))
        return {task for key, task in tasks_of_attempts(self.reconcilers).items() if key in asked}

    def release(self, task, delay=0):
        self.released.add(task)
        threading.Timer(delay, (self.witness / f"end-{task}").touch).start()

    def end_commands_soon(self):
        latest = self.chance.uniform(1, UNATTENDED_S / 2)
        for number, task in enumerate(sorted(self.requested()) * self.ends_commands, 1):
            self.release(task, latest / number)

    def until(self, condition, about):
        def check():
            assert self.up.outer.poll() is None, "`up` has ended before the last trouble"
            return condition()

        return until(check, about)

    def await_upload(self):
        """Return at a random point of a new upload, beside a running command."""
        self.until(lambda: len(self.running()) >= 2, "two commands run")
        now, part = self.reconcilers[-1], self.chance.uniform(0.05, 0.6)
        older = now.noted("lacks files")
        self.release(self.running()[0])
        self.until(lambda: now.noted("lacks files") - older, "an upload begins")
        goal = self.network.sent + part * UPLOAD_BYTES
        self.until(lambda: self.network.sent >= goal, "the upload advances")

    def await_any_moment(self):
        self.release(self.until(self.running, "a command runs")[0])
        time.sleep(self.chance.uniform(0, 7))

    @contextmanager
    def outage(self, seconds, *, resets=None):
        """Take the network away during the block, and until it has been missed for `seconds`."""
        resets = self.chance.random() < 0.6 if resets is None else resets
        ends = time.monotonic() + seconds + self.chance.uniform(0, 3)
        ends += SILENCE_S * (seconds > 0 and not resets)
        self.network.take_away(resets=resets)
        self.met["outages"] += 1
        self.met["uploads hit"] += len(self.reconcilers[-1].uploads())
        self.met["commands hit"] += len(self.running())
        self.end_commands_soon()
        yield
        time.sleep(max(0, ends - time.monotonic()))
        self.network.restore()

    def interrupt(self, seconds, **how):
        with self.outage(seconds, **how):
            pass

    def kill(self):
        assert self.up.outer.poll() is None, "`up` has ended before its kill"
        self.up.kill()
        self.met["kills"] += 1
        self.end_commands_soon()
        self.start()

    def lose_upload(self):
        self.await_upload()
        self.interrupt(UPLOAD_LOST_S)

    def lose_answer_to_start(self):
        self.await_upload()
        now = self.reconcilers[-1]
        asked = now.noted("start")
        self.network.withholds_answers = lambda: now.noted("start") != asked
        self.until(self.network.withholds_answers, "a start is requested")
        [attempt, *_] = now.noted("start") - asked
        task = tasks_of_attempts(self.reconcilers)[attempt]
        self.until(lambda: task in dict(self.begun()), f"{task} begins")
        self.interrupt(COMMAND_LOST_S, resets=True)

    def lose_inherited_upload(self):
        self.await_upload()
        self.kill()
        self.until(lambda: self.reconcilers[-1].noted("lacks files"), "an upload goes on")
        self.interrupt(COMMAND_LOST_S, resets=True)

    def kill_during_outage(self):
        self.await_upload()
        with self.outage(UPLOAD_LOST_S):
            time.sleep(self.chance.uniform(0, UPLOAD_LOST_S + 3))
            self.kill()

    def interrupt_briefly(self):
        self.await_any_moment()
        self.interrupt(0)

    def kill_at_any_moment(self):
        self.await_any_moment()
        self.kill()

    def finish(self):
        """Let the other tasks run undisturbed, and return what went wrong, by its kind."""
        self.network.rate = 10**10
        (self.witness / "end").touch()
        until(lambda: self.up.outer.poll() is not None, "`up` ends", takes_s=200)
        [report] = self.reconcilers[-1].printed("report")
        tasks = {node["node"]: node for node in report["nodes"] if node["is_job"]}
        begun, faults = self.begun(), defaultdict(list)
        for task, times in Counter(task for task, _ in begun).items():
            faults["began twice"] += [task] * (times > 1)
        for task, node in tasks.items():
            if node["result"] == "succeeded":
                mark = (self.place.folder / "outputs" / task / "result").read_text().strip()
                faults["wrong result"] += [task] * ([task, mark] not in begun)
                self.met["succeeded"] += 1
                self.met["succeeded on a later machine"] += (
                    count_machines(task, self.reconcilers) > 1
                )
            elif why := why_it_may_fail(task, node["attempt"], self.reconcilers):
                self.met[f"failed and {why}"] += 1
            else:
                faults["failed although excused"].append(f"{task}: {node['verdict']}")
        needed = "uploads hit", "commands hit", "succeeded on a later machine"
        faults["never met"] = [what for what in needed if not self.met[what]]
        return {what: which for what, which in faults.items() if which}


TROUBLES = (
    Sweep.lose_upload,
    Sweep.lose_answer_to_start,
    Sweep.lose_inherited_upload,
    Sweep.kill_during_outage,
    Sweep.interrupt_briefly,
    Sweep.kill_at_any_moment,
)


def sweep_on(kind, folder, seed=0, *, troubles=TROUBLES, keys=NO_RETRIES, commit=None, fault=""):
    """Return what went wrong, by its kind.  `keys` are further lines for the group."""
    with ExitStack() as stack:
        network = Network(RATE)
        place = PLACES[kind](stack, folder, network)
        stack.enter_context(network)
        if commit is not None:
            assert unpack(commit, folder / "build"), f"this clone lacks the commit {commit}"
            compileall.compile_dir(folder / "build", quiet=1)
        sweep = Sweep(place, network, seed, f"{place.inside}/build", fault)
        # A trouble ends one task to bring about its moment, and at most all that then run.
        sweep.write((PARALLEL + 1) * len(troubles) + PARALLEL, keys)
        sweep.start()
        order = sweep.chance.sample(troubles, len(troubles))
        # A lost upload comes last, so that a task that gets another machine is then left alone.
        if Sweep.lose_upload in order:
            order.append(order.pop(order.index(Sweep.lose_upload)))
        for trouble in order:
            print(time.strftime("%T"), trouble.__name__.replace("_", " "), flush=True)
            trouble(sweep)
        faults = sweep.finish()
    print(*(f"{what}: {count}" for what, count in sorted(sweep.met.items())), sep=", ")
    return faults


def main():
    parser = parser_of(".outage_sweep", __doc__)
    parser.add_argument("kind", choices=PLACES)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--rounds", type=int, default=1, help="how often each trouble comes")
    parser.add_argument("--never", action="store_true", help='with `restart = "never"`')
    parser.add_argument("--reuse", action="store_true", help="the tasks take turns on machines")
    parser.add_argument("--commit", help="run this commit's build, and not the working tree")
    parser.add_argument("--plant", choices=tapped_reconciler.FAULTS, default="")
    parser.add_argument("--folder", help="a new folder, in which the logs are kept")
    options = parser.parse_args()
    keys = (NEVER if options.never else NO_RETRIES) + "reuse = true" * options.reuse
    with tempfile.TemporaryDirectory() as scratch:
        (folder := Path(options.folder or scratch).resolve()).mkdir(exist_ok=not options.folder)
        faults = sweep_on(
            options.kind, folder, options.seed, troubles=TROUBLES * options.rounds,
            keys=keys, commit=options.commit, fault=options.plant,
        )  # fmt: skip
    print("\n".join(f"FAILED: {what}: {which}" for what, which in faults.items()) or "passed")
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main())
