"""Starts an engine for tests: `with own_engine() as engine`, then `engine.host` and `IMAGE`.

It has its own processes, mounts and /run, so it meets no other engine and leaves nothing behind.
"""

import io
import os
import shutil
import signal
import socket
import subprocess
import tarfile
import tempfile
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path

import docker
import pytest

from tests.kits.suites import starts_server
from tests.kits.waiting import DEADLINE_S, until

IMAGE = "localhost/busybox:test"

GOGC = "800"
"""Go collects garbage so much later.  That saves a third of a short program, such as kubectl."""
PODMAN_BRIDGE = Path("/sys/class/net/cni-podman0")

_APART = """
for folder in /run /etc/docker /etc/cni /opt /var/lib /dev/shm; do
  [ ! -d $folder ] || mount -t tmpfs none $folder
done
"$@" &
wait
"""


def lacking(why):
    (pytest.fail if os.environ.get("REQUIRE_SERVICES") == "1" else pytest.skip)(why)


def need(*programs):
    if os.getuid() != 0:
        lacking("only root can start the services of this test")
    if missing := [name for name in programs if not shutil.which(name)]:
        lacking(f"not installed: {', '.join(missing)}")


def children(pid):
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == pid:
                found.append(int(stat.parent.name))
    return found


@cache
def root_files(shell="busybox", note="", programs=()):
    """A tar of busybox, with this program of the machine as /bin/sh.  `note` changes its digest."""
    busybox, data = shutil.which("busybox"), io.BytesIO()
    programs = {f"bin/{name}": shutil.which(name) for name in ("busybox", *programs)}
    programs["bin/sh"] = shutil.which(shell)
    needed = subprocess.run(
        ["ldd", *programs.values()], capture_output=True, text=True, check=False
    )
    programs |= {word: word for word in needed.stdout.split() if word[0] == "/" and ".so" in word}
    names = set(subprocess.check_output([busybox, "--list"], text=True).split()) - {"busybox", "sh"}
    with tarfile.open(fileobj=data, mode="w", dereference=True) as tar:
        # An engine makes the folders that a tar lacks for root alone.
        above = {str(one) for name in programs for one in Path(name.lstrip("/")).parents[:-1]}
        for folder in map(tarfile.TarInfo, sorted(above)):
            folder.type, folder.mode, folder.uname = tarfile.DIRTYPE, 0o755, note
            tar.addfile(folder)
        for name, path in programs.items():
            tar.add(path, name)
        for name in sorted(names):
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return data.getvalue()


OTHER_CPU = "s390x"


@cache
def foreign_files():
    """`root_files`, with programs that are marked for a CPU that no kernel runs or emulates."""
    data = io.BytesIO()
    with (
        tarfile.open(fileobj=io.BytesIO(root_files())) as native,
        tarfile.open(fileobj=data, mode="w") as tar,
    ):
        for member in native:
            content = native.extractfile(member).read() if member.isfile() else b""
            if content.startswith(b"\x7fELF"):
                content = content[:18] + b"\xff\x7f" + content[20:]  # The field e_machine.
            tar.addfile(member, io.BytesIO(content))
    return data.getvalue()


class OwnEngine:
    def __init__(self, folder):
        self.socket = folder / "sock"
        self.host = f"unix://{self.socket}"
        self.api = docker.APIClient(self.host, version="1.41")

    def answers(self):
        """Also agrees on the version of the API."""
        with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
            probe.connect(str(self.socket))  # docker-py leaves a socket open if that fails.
            version = self.api.version(api_version=False)["ApiVersion"]
            if version:
                self.api.close()
                self.api = docker.APIClient(self.host, version=version)
            return version

    def add_image(self, name, files, changes=None):
        self.api.import_image_from_data(files, repository=name, changes=changes)
        return name

    def derive_image(self, name, base=IMAGE, **config):
        """For what an import cannot set."""
        made = self.api.create_container(base, "true", host_config={"NetworkMode": "host"})
        is_podman = "Podman" in str(self.api.version()["Components"])  # It ignores `conf`.
        lines = [f"ENV {variable}" for variable in config.get("Env", ())]
        if "StopSignal" in config:
            lines.append(f"STOPSIGNAL {config['StopSignal']}")
        changes = "\n".join(lines) if is_podman and lines else None
        self.api.commit(made, *name.split(":"), conf=config, changes=changes)
        self.api.remove_container(made)
        return name

    def containers(self, *, ended=True):
        return self.api.containers(all=ended)

    def clear(self):
        for container in self.containers():
            with suppress(docker.errors.APIError):
                self.api.remove_container(container, force=True)

    def close(self):
        self.api.close()


def _command(program, folder, own_network):
    if program == "podman":
        return (
            f"podman --root {folder}/data --runroot {folder}/run --tmpdir {folder}/tmp "
            "--storage-driver vfs --cgroup-manager cgroupfs --events-backend file "
            f"system service --time 0 unix://{folder}/sock"
        ).split()
    return (
        f"dockerd -H unix://{folder}/sock --data-root {folder}/data --exec-root {folder}/run "
        f"--pidfile {folder}/pid {'' if own_network else '--bridge=none'} --iptables=false --ip-forward=false "
        f"--storage-driver vfs --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent /{folder.name}"
    ).split()


@contextmanager
def own_engine(program="dockerd", *, own_network=False):
    """Containers need `network="host"` to reach anything.  With `own_network` the engine sees no
    network of this machine, and has its default bridge."""
    starts_server(program)
    need(program, "busybox", "unshare")
    unshare = [
        "unshare",
        "--pid",
        "--mount-proc",
        "--kill-child",
        *(["--net"] if own_network else []),
    ]
    had_bridge = PODMAN_BRIDGE.exists()
    # In /tmp, because the path of a socket must be short.
    with (
        tempfile.TemporaryDirectory(prefix="engine", dir="/tmp") as name,
        open(f"{name}/log", "wb") as log,
        closing(OwnEngine(Path(name))) as engine,
    ):
        folder = Path(name)
        (folder / "conf").write_text(
            '[containers]\ndefault_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\n'
        )
        (folder / "registries").write_text(
            '[[registry]]\nlocation = "127.0.0.1"\ninsecure = true\n'
        )
        files = {
            "TMPDIR": name,  # Podman leaves a copy of each loaded image there.
            "CONTAINERS_CONF": f"{name}/conf",
            "CONTAINERS_REGISTRIES_CONF": f"{name}/registries",
        }
        process = subprocess.Popen(
            [*unshare, "sh", "-ec", _APART, "sh", *_command(program, folder, own_network)],
            env={"PATH": os.environ["PATH"], "HOME": name, "GOGC": GOGC, **files},
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
        try:
            until(lambda: process.poll() is not None or engine.answers())
            if process.poll() is not None:
                lacking(f"{program} does not start here: {(folder / 'log').read_text()[-600:]}")
            engine.add_image(IMAGE, root_files())
            yield engine
            engine.clear()
            assert had_bridge or not PODMAN_BRIDGE.exists(), 'a container lacks network="host"'
        finally:
            for first in children(process.pid) if process.poll() is None else ():
                os.kill(first, signal.SIGKILL)
            process.wait(DEADLINE_S)
            _remove_cgroups("libpod_parent" if program == "podman" else folder.name)


def _remove_cgroups(name):
    root = Path("/sys/fs/cgroup")
    for top in (root / name, *root.glob(f"*/{name}")):
        for folder, _, _ in os.walk(top, topdown=False):
            with suppress(OSError):  # One that has processes stays.
                os.rmdir(folder)
