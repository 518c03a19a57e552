"""A place for servers that expect a machine of their own.  Needs root and cgroup v1.

It has its own network without a route out, its own mounts, processes, host name and cgroups, and a
user `alice` who is not root.  It changes no setting of this machine, and ends with this process.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.kits.docker.engines import GOGC, children, lacking, need
from tests.kits.suites import starts_server
from tests.kits.waiting import DEADLINE_S, until

NETWORK, ADDRESS, USER, UID = "198.18.0.0/24", "198.18.0.1", "alice", 1500
HOME = f"/home/{USER}"
INSIDE = "/run/box"
"""Where `Box.folder` is."""
HOST_LOCAL = "/dev/shm/own"
"""A folder that the hosts do not share."""
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
_CGROUPS = Path("/sys/fs/cgroup")
_UNSHARE = "unshare -mpuiC --fork --kill-child --mount-proc"

_OWN_FOLDERS = """
for folder in /tmp /dev/shm; do mount -t tmpfs -o mode=1777 none $folder; done
for path in "$@"; do
  [ -e "$path" ] || { mkdir -p "$path"; mount --bind "/run/kept$path" "$path"; }
done
mount -t tmpfs -o mode=755 none /sys/fs/cgroup
for name in $CGROUPS; do
  mkdir /sys/fs/cgroup/$name
  mount -t cgroup -o ${name/systemd/none,name=systemd} none /sys/fs/cgroup/$name
  for one in ${name//,/ }; do [ $one = $name ] || ln -s $name /sys/fs/cgroup/$one; done
done
for name in vm kernel fs; do mount --bind -o ro /proc/sys/$name /proc/sys/$name; done
"""
_SET_UP = f"""
set -e
hostname box
ip link set lo up
# Without an address of its own it changes with each new pod, and the others' packets are lost.
ip link add br0 address 02:00:00:00:00:01 type bridge
ip address add {ADDRESS}/24 dev br0
ip link set br0 up
mount -t tmpfs -o mode=755 none /run
mkdir {INSIDE}
mount --bind "$0" {INSIDE}
for name in hosts resolv.conf passwd group; do mount --bind {INSIDE}/$name /etc/$name; done
for path in "$@"; do mkdir -p "/run/kept$path"; mount --bind "$path" "/run/kept$path"; done
for folder in /var/lib /var/log /home /root; do mount -t tmpfs -o mode=755 none $folder; done
{_OWN_FOLDERS}
mkdir {HOME}
mount --bind {INSIDE}/home {HOME}
[ -z "$OVER_USR" ] || mount -t overlay -o "lowerdir=$OVER_USR:/usr" none /usr
mount --make-rshared /
set +e
echo ready
while read -r line; do eval "$line" </dev/null & done
"""
_ENTER_HOST = f"""
set -e
export NAME=$1 SERVER=$3
address=$2
shift 3
for group in $CGROUPS; do
  own=/sys/fs/cgroup/$group/$NAME-$$
  mkdir $own
  [ $group != cpuset ] || for file in cpus mems; do cat $own/../cpuset.$file >$own/cpuset.$file; done
  echo $$ >$own/cgroup.procs
done
ip netns add $NAME
ip link add $NAME master br0 type veth peer eth0 netns $NAME
ip -n $NAME address add $address/24 dev eth0
ip -n $NAME link set lo up
ip -n $NAME link set eth0 up
ip link set $NAME up
exec nsenter --net=/run/netns/$NAME {_UNSHARE} bash {INSIDE}/host.sh "$@"
"""
_HOST = f"""
set -e
hostname $NAME
for folder in /var/lib /var/log; do mount -t tmpfs -o mode=755 none $folder; done
{_OWN_FOLDERS}
set +e
bash -c "$SERVER" &
while :; do sleep 1000 & wait $!; done
"""


def refused(what, unchecked="Slurm and Kubernetes"):
    """Skips the test, and leaves the reason for CI's last lines."""
    if path := os.environ.get("NOT_CHECKED"):
        with open(path, "a") as file:
            file.write(f"{unchecked}, because {what}\n")
    pytest.skip(what)


class Box(ExitStack):
    """`folder` is `INSIDE` there, and `home` is `HOME`.  Of /tmp, /root and /home it sees only the
    project, this Python and `shown`.  The files in `over_usr` hide those in /usr."""

    def __init__(self, folder, shown=(), over_usr=""):
        super().__init__()
        starts_server("a scheduler")
        need("unshare", "nsenter", "ip", "bash")
        if not os.path.exists("/usr/bin/python3"):
            lacking("not installed: /usr/bin/python3, which the nodes use")
        self.folder, self.home = Path(folder), Path(folder) / "home"
        self.clients = self.folder / "clients"
        self._servers = []
        shown = sys.base_prefix, Path(__file__).parents[3], sys.prefix, over_usr, *shown
        self._shown = sorted(str(path) for path in shown if path)
        for one in (self.home, self.clients):
            one.mkdir(parents=True)
        self.folder.chmod(0o755)
        os.chown(self.home, UID, UID)
        self.write("hosts", f"127.0.0.1 localhost\n{ADDRESS} box\n")
        self.write("resolv.conf", "")
        self.write("enter-host.sh", _ENTER_HOST)
        self.write("host.sh", _HOST)
        self.write("group", f"{Path('/etc/group').read_text()}{USER}:x:{UID}:\n")
        users = Path("/etc/passwd").read_text()
        self.write("passwd", f"{users}{USER}:*:{UID}:{UID}::{HOME}:/bin/sh\n")
        with ExitStack() as undo:
            undo.callback(self.close)
            self._open(over_usr)
            undo.pop_all()

    def _open(self, over_usr):
        try:
            groups = self._new_cgroups()
        except OSError as error:
            refused(f"no cgroup can be made: {error}")
        enter = "".join(f"echo $$ >{group}/cgroup.procs && " for group in groups.values())
        script = f'{enter}exec {_UNSHARE} -n bash -c "$@"'
        env = {"PATH": PATH, "CGROUPS": " ".join(groups), "GOGC": GOGC, "OVER_USR": over_usr}
        self._outer = self.enter_context(
            subprocess.Popen(
                ["sh", "-c", script, "sh", _SET_UP, self.folder, *self._shown],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                env=env, cwd="/", start_new_session=True,
            )
        )  # fmt: skip
        if (said := self._outer.stdout.readline().strip()) != "ready":
            if "not permitted" in said or "denied" in said:
                refused(said)
            pytest.fail(f"the namespaces cannot be set up: {said}")
        [self.pid] = children(self._outer.pid)

    def _new_cgroups(self):
        groups = {}
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, name, path = line.replace(":name=", ":").split(":", 2)
            if name and (_CGROUPS / name).is_dir():
                own = Path(f"{_CGROUPS / name}{path}")
                groups[name] = Path(tempfile.mkdtemp(prefix="box-", dir=own))
                self.callback(_remove_cgroup, groups[name])
                groups[name].chmod(0o755)
                for file in ("cpuset.cpus", "cpuset.mems") if name == "cpuset" else ():
                    (groups[name] / file).write_text((own / file).read_text())
        if "freezer" not in groups:
            refused("this machine has no cgroup v1")
        return groups

    def write(self, name, text, mode=0o644):
        """Returns the path inside."""
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)
        return f"{INSIDE}/{name}"

    def start(self, name, line):
        """Starts a server.  Its output is in `NAME.log`."""
        (self.folder / f"{name}.pid").unlink(missing_ok=True)
        self._servers += [name] * (name not in self._servers)
        note = f"echo $BASHPID >{INSIDE}/{name}.pid"
        self._outer.stdin.write(f"{note}; exec {' '.join(line.split())} &>>{INSIDE}/{name}.log\n")
        self._outer.stdin.flush()

    def start_host(self, name, address, line):
        """Starts a server on a further host, which shares `HOME` and /run with the box.  It has its
        own network, processes, cgroups, /tmp and /var/lib.  `signal(name)` ends all its processes."""
        words = "bash", f"{INSIDE}/enter-host.sh", name, address, line, *self._shown
        self.start(name, shlex.join(map(str, words)))

    def add_name(self, name, address):
        with open(self.folder / "hosts", "a") as file:
            file.write(f"{address} {name}\n")

    def on_host(self, name, *words, **how):
        """As `run`, as root on a further host."""
        outer = (self.folder / f"{name}.pid").read_text().strip()
        first = self.run("pgrep", "-P", outer).strip()
        return self.run("nsenter", "-t", first, "-n", "-m", "-p", "-u", "-i", "env", *words, **how)

    def signal(self, name, number=signal.SIGKILL):
        """Ends a server, and waits for that: it holds its port until its last thread is gone."""
        pid = int((self.folder / f"{name}.pid").read_text())
        self.run("sh", "-c", f"kill -{int(number)} {pid}")
        self.until(lambda: not self.run("ls", "-d", f"/proc/{pid}", check=False))

    def words(self, *, user=False):
        """What runs the words that follow inside, as root or as `USER`."""
        who = ["-S", str(UID), "-G", str(UID)] * user
        own = [
            f"PATH={PATH}",
            f"GOGC={GOGC}",
            f"HOME={HOME if user else '/root'}",
            f"USER={USER}" * user or "USER=root",
        ]
        enter = ["nsenter", "-t", str(self.pid), "-n", "-m", "-p", "-u", "-i", *who]
        return [*enter, "env", "-i", "-C", HOME if user else "/", *own]

    def run(self, *words, user=False, check=True, stdin=""):
        """Its output.  Words such as `NAME=value` may come first."""
        words = [*self.words(user=user), *map(str, words)]
        done = subprocess.run(
            words, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S, check=False
        )
        assert not (check and done.returncode), f"{words}: {done.stderr}"
        return done.stdout

    def add_client(self, name, words):
        """A program in `clients` that enters the box with these words.  It keeps its pid."""
        enter = shlex.join([shutil.which("nsenter"), "-t", str(self.pid)])
        self.write(f"clients/{name}", f'#!/bin/sh\nGOGC={GOGC} exec {enter} {words} "$@"\n', 0o755)

    def until(self, condition, takes_s=0):
        """Wait for the condition.  A failure shows the end of each server's log."""

        def log_tails():
            logs = (self.folder / f"{name}.log" for name in self._servers)
            return "".join(f"\n== {log.name}\n{log.read_text()[-1500:]}" for log in logs)

        return until(condition, log_tails, takes_s=takes_s)


def _remove_cgroup(group):
    """Processes leave their cgroups a moment after the end of the box."""

    def remove():
        for folder, _, _ in os.walk(group):
            with suppress(OSError):  # A frozen process does not die.
                if os.path.exists(state := f"{folder}/freezer.state"):
                    Path(state).write_text("THAWED")
        for folder, _, _ in os.walk(group, topdown=False):
            with suppress(OSError):
                os.rmdir(folder)
        return not group.exists()

    until(remove, f"{group} is still in use")


def keep(cluster):
    """For trials by hand: prints what to export, and keeps the cluster until TERM or Ctrl-C."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with cluster(Path(sys.argv[1]).resolve()) as made, suppress(KeyboardInterrupt):
        for name, value in made.environment.items():
            print(f"export {name}={shlex.quote(value)}")
        print(f"# as root inside: {shlex.join(made.words())}\n# pid {os.getpid()}", flush=True)
        signal.pause()
