"""A machine with made-up GPUs, on which runs of all three kinds can be started as a user would."""

import io
import json
import os
import shlex
import signal
import subprocess
import sys
import tarfile
import uuid
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from unittest import mock

from cluster_reconciler import SshProvider
from cluster_reconciler.executors.node.gpus.nvidia_smi import FORMAT, read_gpu_usage, survey_gpus
from cluster_reconciler.messages.codes import FOR_GPUS
from tests.kits.cli.in_process import printed_by
from tests.kits.docker.engines import IMAGE, own_engine, root_files
from tests.kits.node_python import node_python
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import DEADLINE_S, until

A100 = "NVIDIA A100-SXM4-80GB"
PYTHON = os.path.realpath(sys.executable)

NODE = """
cd "$SHARED"
given=$CUDA_VISIBLE_DEVICES
if [ -n "$IN_CONTAINER" ]; then  # What the engine was told counts, and the numbers are its own.
  given=$(tr '\\0' '\\n' </proc/1/environ | sed -n 's/^NVIDIA_VISIBLE_DEVICES=//p')
fi
me="$CLUSTER_RECONCILER_RUN_NAME/$CLUSTER_RECONCILER_NODE"
token="$me $(cat /proc/sys/kernel/random/uuid)" mine=
for one in $(echo "$given" | tr , ' '); do
  case $one in GPU-*) one=$(cat "index-$one");; esac
  mine="$mine $one"
  echo "$token" >>"user$MACHINE-$one"
done
echo "$me$mine" >>starts
while [ ! -e "end-$CLUSTER_RECONCILER_RUN_NAME" ]; do
  for one in $mine; do
    last=$(tail -n 1 "user$MACHINE-$one")
    [ "$last" = "$token" ] || { echo "GPU $one: $token and $last" >>twice; exit 1; }
  done
  sleep 0.2
done
"""
"""A node signs in at each of its devices, and reports it if another one does while it lives."""


class Machine:
    """Its programs are in `bin`."""

    def __init__(self, folder, names=(A100,) * 4):
        self.folder, self.bin = folder, folder / "bin"
        self.bin.mkdir(parents=True)
        self.devices = [{"uuid": f"GPU-{uuid.uuid4()}", "name": name} for name in names]
        self.uuids = [device["uuid"] for device in self.devices]
        self.state = {"devices": self.devices, "fault": "", "unknown_fields": []}
        program = Path(__file__).with_name("nvidia_smi.py")
        for name, line in {
            "nvidia-smi": f'exec {PYTHON} -IS {program} {folder} "$@"',
            "nvidia-container-runtime-hook": "",  # With it, dockerd accepts requests for GPUs.
        }.items():
            (self.bin / name).write_text(f"#!/bin/sh\n{line}\n")
            (self.bin / name).chmod(0o755)
        self.set()

    def set(self, index=None, **values):
        """Change a device, or else the machine."""
        (self.state if index is None else self.devices[index]).update(values)
        (self.folder / "new").write_text(json.dumps(self.state))
        (self.folder / "new").replace(self.folder / "machine.json")

    def calls(self):
        return lines(self.folder / "calls")


def lines(path):
    return path.read_text().splitlines() if path.exists() else []


class Bench(ExitStack):
    """One user on one machine.  Its sshd and its Docker engine start when they are needed."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.machine = folder, Machine(folder / "machine")
        self.home, self.shared = folder / "home", folder / "shared"
        for made in (self.home, self.shared):
            made.mkdir()
        (self.shared / "node.sh").write_text(NODE)
        for index, one in enumerate(self.machine.uuids):
            (self.shared / f"index-{one}").write_text(str(index))
        self.env = {
            "HOME": str(self.home), "XDG_STATE_HOME": str(folder / "state"),
            "PATH": f"{self.machine.bin}:{os.environ['PATH']}",
            "DOCKER_HOST": f"unix://{folder}/none",
        }  # fmt: skip

    @cached_property
    def lab(self):
        lab = self.enter_context(Lab(self.folder / "lab", QUICK))
        self.add_host(lab, self.machine)
        return lab

    def add_host(self, lab, machine):
        """All hosts share the user's home."""
        python = node_python()
        path = f"{machine.bin}:{os.path.dirname(python)}:/usr/bin:/bin"
        return lab.host(f"SetEnv HOME={self.home} PATH={path} MACHINE={'x' * len(lab.hosts)}")

    @cached_property
    def engine(self):
        with mock.patch.dict(os.environ, PATH=self.env["PATH"]):
            return self.enter_context(own_engine())

    @cached_property
    def image_with_nvidia_smi(self):
        """NVIDIA's runtime would add the program.  This one repeats the stand-in's answers."""
        script = "#!/bin/sh\n"

        def ask(query):
            nonlocal script
            said = subprocess.check_output(
                [self.machine.bin / "nvidia-smi", query, FORMAT], text=True
            )
            script += f'[ "$1" != {query} ] || printf %s {shlex.quote(said)}\n'
            return said

        survey_gpus(ask)
        read_gpu_usage(ask)
        files, program = io.BytesIO(root_files()), tarfile.TarInfo("bin/nvidia-smi")
        program.mode, program.size = 0o755, len(script)
        with tarfile.open(fileobj=files, mode="a") as tar:
            tar.addfile(program, io.BytesIO(script.encode()))
        return self.engine.add_image("localhost/cuda:test", files.getvalue())

    def run(self, name, kind, group, provider=""):
        """The kind "remote" is Docker on another machine.  `group` and `provider` are further lines of those tables."""
        env, own = f"SHARED = '{self.shared}'", {}
        image = self.image_with_nvidia_smi if kind == "remote" else IMAGE
        if kind == "remote":  # A reconciler that knows nothing but the engine.
            kind, own = "docker", {"PATH": os.defpath, "HOME": str(self.folder / name)}
        if kind == "ssh":
            hosts = [host.name for host in self.lab.hosts]
            provider += f"\nhosts = {hosts}\nssh_config = '{self.lab.config}'"
        elif kind == "docker":
            provider += f"\nhost = '{self.engine.host}'\nimage = '{image}'\nnetwork = 'host'"
            provider += f"\nmounts = ['{self.shared}:{self.shared}']"
            env += ", IN_CONTAINER = '1'"
        (self.folder / name).mkdir(exist_ok=True)
        (file := self.folder / name / "cluster.toml").write_text(
            f"name = '{name}'\n[retry]\ninitial_delay = '0.2s'\nmax_delay = '1s'\n"
            f"[providers.it]\nkind = '{kind}'\n{provider}\n"
            f"[groups.w]\nprovider = 'it'\ncommand = 'exec sh {self.shared}/node.sh'\n"
            f"env = {{ {env} }}\nshape.options.join_after = '0.1s'\n{group}\n"
        )
        self.callback((run := Run(self, name, file, own)).down)
        return run

    def cli(self, *words, env=(), check=True):
        done = subprocess.run(
            [sys.executable, "-m", "cluster_reconciler", *map(str, words)],
            env={**self.env, **dict(env)}, cwd=self.folder, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=180, check=False,
        )  # fmt: skip
        assert not (check and done.returncode), done.stdout
        return done.stdout

    def starts(self):
        """Each start of a node so far: "RUN/NODE", and the indexes of its devices."""
        return [(line.split()[0], line.split()[1:]) for line in lines(self.shared / "starts")]

    def given_twice(self):
        return lines(self.shared / "twice")

    def commands(self, run=""):
        """The pids of the nodes' scripts, as this process sees them."""
        parents, line = {}, f"sh\0{self.shared}/node.sh\0".encode()
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_node = (path / "cmdline").read_bytes() == line
                if is_node and f"_RUN_NAME={run}".encode() in (path / "environ").read_bytes():
                    parents[int(path.name)] = parent_of(path.name)
        # Their subshells look the same, and one that has just ended has no parent.
        return [pid for pid, parent in parents.items() if parent and parent not in parents]


def parent_of(pid):
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    return 0


class Run:
    def __init__(self, bench, name, file, env):
        self.bench, self.name, self.file, self.process = bench, name, file, None
        self.log, self.env = file.with_name("log"), env

    def up(self, *words, prefix=()):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*prefix, sys.executable, "-m", "cluster_reconciler", "up", self.file, *words],
                env=self.bench.env | self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        return self

    def kill(self):
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    def down(self):
        if self.process is not None:
            self.bench.cli("down", self.name, env=self.env, check=False)
            self.process.terminate()
            self.process.wait(DEADLINE_S)
            self.process = None

    def nodes(self):
        env = self.bench.env | self.env
        status, _ = printed_by("status", self.name, "--json", folder=self.bench.folder, **env)
        return json.loads(status or "{}").get("nodes", [])

    def await_nodes(self, running, waiting=0):
        """Until so many run, and so many wait for GPUs.  Returns the status of both."""

        def poll_nodes():
            assert self.process.poll() is None, self.log.read_text()
            nodes[:] = self.nodes()
            found = [one for one in nodes if one["state"] == "running"]
            short = [one for one in nodes if one["wait_kind"] in FOR_GPUS]
            return (len(found), len(short)) == (running, waiting) and (found, short)

        nodes = []
        try:
            return until(poll_nodes)
        except AssertionError as error:
            raise AssertionError(f"{nodes}\n{self.log.read_text()}") from error


def on_hosts(bench, **settings):
    names = [host.name for host in bench.lab.hosts]
    return SshProvider(names, ssh_config=bench.lab.config, **settings)
