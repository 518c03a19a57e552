"""How many requests fail behind `examples/haproxy.toml`, with replicas on two SSH hosts.

python -m tests.proofs.serving

Each host is a real sshd in its own network namespace, so this needs root, and `haproxy`.  The example
is edited as the guide says for SSH hosts, and the third replica loads for 10 seconds.  During the
takeover, each login takes 3 seconds, so that the status shows serving replicas as `starting`.

The client sends ten requests a second, each on a new connection, and does not wait for earlier replies.
Half of them are POST, and it repeats none.  A request fails unless its whole answer arrives within 5 seconds.
Each event is measured until all replicas answer again, and for 2 seconds more.

No request may fail during a planned change or a takeover.  After a fault, the last request that fails
must have been sent within 5 seconds.  The exit code is 1 if an aim is missed.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

from tests.kits.ports import free_port
from tests.kits.proxy import SERVER_START, Load, await_answers, example, haproxy_pid, server_pid
from tests.kits.ssh.hosts import Lab
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

CLIENT_TIMEOUT_S = 5
FAULT_AIM_S = 5
BOTH = "api-0", "api-1"


def command(line):
    words = [sys.executable, "-m", "cluster_reconciler", *line.split()]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
    return done.stdout


def status():
    return json.loads(command("status --json"))


def replicas(field):
    return [node[field] for node in status()["nodes"] if node["group"] == "api"]


def write_shape(lab, port, version):
    edits = {
        "[groups.api]\n": '[groups.api]\nprovider = "ssh"\n',
        'LISTEN = "127.0.0.1"': 'LISTEN = "0.0.0.0"',
        'VERSION = "1"': f'VERSION = "{version}"',
        SERVER_START: f"test $CLUSTER_RECONCILER_INDEX != 2 || sleep 10\n{SERVER_START}",
    }
    hosts = f"[providers.ssh]\nhosts = ['h0', 'h1']\nslots = 2\nssh_config = '{lab.config}'\n"
    Path("cluster.toml").write_text(f"{example(port, edits)}\n{hosts}")


class Events:
    def __init__(self, port):
        self.port, self.missed = port, []

    @contextmanager
    def measured(self, name, *, is_fault=False):
        with Load(self.port, CLIENT_TIMEOUT_S) as load:
            load.await_more()
            began = time.monotonic()
            yield load
            load.await_more(20)
        failures = load.failures()
        span = max([0, *(reply.sent_at - began for reply in failures)])
        slowest = max(reply.seconds for reply in load.replies if reply.is_good)
        is_met = span <= FAULT_AIM_S if is_fault else not failures
        if not is_met:
            self.missed.append(name)
        causes = dict(Counter(reply.text for reply in failures))
        print(
            f"{name:<36} {len(failures):>2} of {len(load.replies):>3} failed, for {span:.1f} s; "
            f"slowest answer {slowest:.2f} s; {'ok' if is_met else 'MISSED'} {causes or ''}",
            flush=True,
        )


def planned_changes(events, lab):
    port = events.port
    with events.measured("scale-up, with 10 s of loading"):
        command("scale api=3")
        await_answers(port, *BOTH, "api-2")
    with events.measured("scale-down"):
        command("scale api=2")
        await_answers(port, *BOTH)
    with events.measured("update"):
        write_shape(lab, port, version=2)
        command("apply --yes")
        await_answers(port, *BOTH, version=2)
    drained = replicas("host")[0]
    with events.measured("drain of a host"):
        command(f"hosts drain {drained}")
        await_answers(port, *BOTH, version=2)
        assert drained not in replicas("host")
    with events.measured("move back to that host"):
        command(f"hosts resume {drained}")
        command("stop api-0")
        command("start api-0")
        await_answers(port, *BOTH, version=2)
        assert sorted(replicas("host")) == ["h0", "h1"]
    with events.measured("kill -9 of the reconciler, takeover") as load:
        os.kill(status()["run"]["pid"], signal.SIGKILL)
        load.await_more(50)
        config = lab.config.read_text()
        lab.configure_first('Match exec "sleep 3"')
        command("up -d")
        lab.config.write_text(config)


def faults(events, lab, folder):
    port = events.port
    with events.measured("a replica hangs", is_fault=True):
        restarts = replicas("restarts")[0]
        os.kill(server_pid("api-0", folder), signal.SIGSTOP)
        until(lambda: replicas("restarts")[0] > restarts, "the restart of api-0")
        await_answers(port, *BOTH, version=2)
    with events.measured("a host is cut off for 20 s", is_fault=True) as load:
        lab.hosts[0].plug(False)
        load.await_more(200)
        lab.hosts[0].plug(True)
        await_answers(port, *BOTH, version=2)
    for name in "the proxy crashes", "it crashes again", "it crashes without a reconciler":
        if "without" in name:
            until(lambda: replicas("state") == ["running"] * 2, "contact with both hosts")
            os.kill(status()["run"]["pid"], signal.SIGKILL)
        with events.measured(name, is_fault=True):
            os.kill(haproxy_pid(folder), signal.SIGKILL)
            await_answers(port, *BOTH, version=2)


def measure(folder):
    os.chdir(folder)
    os.environ["XDG_STATE_HOME"] = f"{folder}/state"
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
    print(subprocess.check_output(["haproxy", "-v"], text=True).splitlines()[0])
    events = Events(free_port(4))
    with Lab(f"{folder}/lab") as lab:
        lab.isolated_host()
        lab.isolated_host()
        write_shape(lab, events.port, version=1)
        try:
            command("up -d")
            await_answers(events.port, *BOTH)
            print("replicas at", *replicas("service_address"))
            first = haproxy_pid(folder)
            planned_changes(events, lab)
            assert haproxy_pid(folder) == first, "the proxy has restarted"
            faults(events, lab, folder)
        finally:
            command("down")
    return events.missed


if __name__ == "__main__":
    parser_of(".serving", __doc__).parse_args()
    with tempfile.TemporaryDirectory() as made:
        missed = measure(made)
    sys.exit(f"missed: {', '.join(missed)}" if missed else 0)
