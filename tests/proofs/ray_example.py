"""examples/ray.toml with the real Ray: a client needs the token, and a job is right although a
worker is killed.

    python -m tests.proofs.ray_example [--venv FOLDER]

Ray probes outside addresses, so the trial has its own network, without a route out.  It also has
its own pid namespace, in which every process is one of the trial's.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from tests.kits.cli.process_kit import Command
from tests.kits.waiting import until
from tests.proofs import ray_environment
from tests.proofs.command_line import parser_of

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "ray.toml"
TASKS = 20
CONNECT = "import ray; ray.init('127.0.0.2:6379'); print('connected')"
JOB = f"""
import os, signal, time
from pathlib import Path
import ray

ray.init("127.0.0.2:6379")

@ray.remote
def square(n, folder=Path.cwd()):
    with open(folder / "executions", "a") as file:
        print(n, file=file)
    return n * n, bytes(200_000)  # So large a result stays on its worker.

@ray.remote
def total(*results, mark=Path.cwd() / "killed"):
    if not mark.exists():
        mark.touch()
        for pid in os.getppid(), os.getpid():  # Its raylet, with the results that it holds.
            os.kill(pid, signal.SIGKILL)
    return sum(number for number, _ in results)

def workers():
    return {{node["NodeID"] for node in ray.nodes() if node["Alive"] and "CPU" in node["Resources"]}}

before = workers()
print("sum", ray.get(total.remote(*map(square.remote, range({TASKS})))), flush=True)
while len(workers()) != 2 or workers() == before:
    time.sleep(0.1)
[new] = workers() - before
there = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(new, soft=False)
print("on the new worker", ray.get(square.options(scheduling_strategy=there).remote(7))[0])
"""


def others():
    """The processes of the namespace that still run, without this one."""
    found = psutil.process_iter(["status", "cmdline"])
    return [one.info for one in found if one.pid != 1 and one.info["status"] != "zombie"]


def run_client(code, folder, **variables):
    env = {**os.environ, "RAY_AUTH_MODE": "token", **variables}
    return subprocess.run(
        ["python", "-c", code], cwd=folder, env=env, capture_output=True, text=True, timeout=180,
        check=False,
    )  # fmt: skip


def trial(folder, programs):
    # Given the example, with Ray's logs in the trial's folder
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.environ.update(HOME=str(folder), PATH=f"{programs}:{os.environ['PATH']}", TMPDIR=str(folder))
    subprocess.run(["ray", "get-auth-token", "--generate"], check=True, capture_output=True)
    text = EXAMPLE.read_text().replace(
        "${RAY_TMPDIR:-/tmp}/ray-$CLUSTER_RECONCILER_RUN", f"{folder}/r"
    )
    # By default Ray takes 20 s to call a node dead.
    sooner = "env.RAY_health_check_initial_delay_ms = 0\nenv.RAY_health_check_period_ms = 300\n"
    mode = "env.RAY_AUTH_MODE"
    (folder / "ray.toml").write_text(text.replace(mode, sooner + mode))
    began = time.monotonic()
    say = lambda what: print(f"{time.monotonic() - began:4.1f} s: {what}", flush=True)
    running = Command(folder, "up", "ray.toml")
    running.wait_for("3 nodes are running")
    say("a head and two workers run")

    # When a client has no token, or a wrong one, then it is refused
    for variables in {"RAY_AUTH_MODE": "disabled"}, {"RAY_AUTH_TOKEN": "made-up"}:
        stranger = run_client(CONNECT, folder, HOME=str(folder / "stranger"), **variables)
        assert stranger.returncode and "connected" not in stranger.stdout, stranger
        assert "AuthenticationError" in stranger.stderr, stranger
    say("a client without the token is refused")

    # When a worker is killed in a job
    job = run_client(JOB, folder)

    # Then the result is right, and that worker is back
    assert f"sum {sum(n * n for n in range(TASKS))}\n" in job.stdout, job
    assert "on the new worker 49\n" in job.stdout, job
    running.wait_for("running (restart 1)")
    assert (running.out + running.errors).count("(restart 1 in") == 1, running.errors
    again = len((folder / "executions").read_text().split()) - TASKS - 1
    say(f"the sum is right, Ray has made {again} lost results again, and the worker is back")

    # And nothing outlasts the cluster
    running.send(signal.SIGINT)
    assert running.wait() in (0, 130), running.errors
    assert not running.leases()
    until(lambda: not others(), others)
    say("nothing is left")
    for line in running.errors.splitlines():
        if "WARNING" in line:
            print(line)


def main():
    parser = parser_of(".ray_example", __doc__)
    ray_environment.add_option(parser)
    parser.add_argument("--inside", type=Path, help="the trial's folder, in its namespaces")
    options = parser.parse_args()
    if options.inside:
        assert os.getpid() == 1, "--inside is for the proof's own use"
        return trial(options.inside, options.venv / "bin")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        ray_environment.existing_or_temporary(options.venv) as venv,
        # Not in TMPDIR: the paths of Ray's sockets have room for only 44 more characters.
        tempfile.TemporaryDirectory(dir="/tmp") as folder,
    ):
        unshare = [*ray_environment.WITHOUT_NETWORK, "--pid", "--kill-child", "--mount-proc"]
        words = ["-m", __spec__.name, "--inside", folder, "--venv", venv]
        env = {**os.environ, "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
        return subprocess.run([*unshare, sys.executable, *words], env=env, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
