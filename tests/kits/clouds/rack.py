"""Machines for a fake cloud.  Each has a real sshd, and really runs its start script.  Needs root.

    with Rack(folder) as rack:
        box = rack.boot("echo hello >~/greeting", authorized_keys=public_key)
        SshAddress(box.ip, user="root", key_file=..., host_key=box.host_key)

A box has its own network, processes and mounts.  It reaches `rack.gateway` and the other boxes, and
nothing else.  Its files are a copy-on-write view of this machine's, kept in memory, so nothing that
it writes arrives here, except in `rack.shared`.  It ends with the process that made it.
"""

import os
import shlex
import subprocess
import tempfile
import threading
import uuid
from collections import deque
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.kits.node_python import node_python
from tests.kits.ssh.hosts import IP, QUICK, SSHD, lacks, make_bridge, new_key, run
from tests.kits.suites import starts_server
from tests.kits.waiting import DEADLINE_S

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
POWERED_OFF = 42
WITHOUT_POWER = ("setpriv", "--bounding-set=-sys_boot,-sys_time,-sys_module,-sys_rawio,-mknod")
"""What is the same in all namespaces stays out of a box's reach."""

HOLD = """set -e
mount -t tmpfs -o size=$2,mode=755 disk "$1"
cd "$1"
mkdir upper work top root home var-lib var-log
echo
exec cat
"""

STAND_IN = """#!/bin/sh
echo "${0##*/} $*" >>/var/log/power.log
case "${0##*/} $*" in
  *reboot*|"shutdown "*-[rcH]*) ;;
  poweroff*|shutdown*|"systemctl "*poweroff*|"halt "*-p*) kill -USR1 1 ;;
esac
"""

FIRST_UPTIME = 1000
"""The seconds at which a paused uptime starts."""

SSHD_CONFIG = f"""HostKey /etc/ssh/ssh_host_ed25519_key
PidFile none
PasswordAuthentication no
KbdInteractiveAuthentication no
MaxStartups 100:30:200
{QUICK}
SetEnv PATH={PATH}
"""

MOUNT = """set -e
cd "$1"
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work disk top
for one in root home var/lib var/log; do mount --bind "$(echo $one | tr / -)" top/$one; done
cd top
for one in run tmp dev; do mount -t tmpfs -o mode=755 $one $one; done
mkdir run/sshd run/old dev/shm dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
chmod 1777 tmp dev/shm
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fd /dev/std* dev
mount -t proc proc proc
mount -o bind,ro proc/sys proc/sys
[ ! -e ../uptime ] || mount --bind ../uptime proc/uptime
mount -t sysfs -o ro sys sys
echo "$2" >run/boot_id
mount --bind run/boot_id proc/sys/kernel/random/boot_id
case "$3" in ~root/*|/home/*|/tmp/*|/var/lib/*) mkdir -p ".$3"; mount -o bind,ro "$3" ".$3";; esac
if shared=$(readlink ../shared); then mkdir -p ".$shared"; mount --bind "$shared" ".$shared"; fi
pivot_root . run/old
cd /
umount -l /run/old
shift 3
exec "$@"
"""

INIT = f"""trap 'exit {POWERED_OFF}' USR1
exec 3<&0 </dev/null
{SSHD} -f /etc/ssh/sshd_config -E /var/log/sshd.log 3<&- || exit
sh /etc/rack/start >>/var/log/start.log 2>&1 3<&- &
echo up
cat <&3 &
wait $!
"""


class Rack(ExitStack):
    """Its methods, and those of its boxes, are for any thread."""

    def __init__(self, folder):
        super().__init__()
        starts_server("sshd")
        if SSHD is None:
            lacks("sshd (openssh-server)")
        self.folder, self.boxes = Path(folder).resolve(), []
        self.pauses_uptime = False
        """Whether the uptime of new boxes, which their timers read, moves only by `advance`."""
        self.programs = {}
        """The scripts that new boxes get in /usr/local/bin, by name."""
        self.shared = None
        """A folder of this machine that new boxes may write to, under the same path."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._free, self._lock, self._is_closed = deque(range(2, 255)), threading.Lock(), False
        with ExitStack() as stack:
            self.bridge, self.network = make_bridge(stack)
            self.push(stack.pop_all())
        self.gateway = f"{self.network}.1"
        self.callback(self._remove_all)

    def boot(
        self, script="", env=None, authorized_keys="", user="root", host_key=None,
        on_poweroff=None, disk="4g",
    ):  # fmt: skip
        """A box whose sshd listens, and whose `script` has been started with `env`.

        `host_key` is the text of a private key.  `on_poweroff()` is called, on a thread of its own,
        after the box has turned itself off.
        """
        with self._lock:
            assert not self._is_closed, "the rack is closed"
            box = Box(self, self._free.popleft(), user, on_poweroff)
            self.boxes.append(box)
            box.lock.acquire()
        try:
            box.build(disk, script, env or {}, host_key)
            box.authorize(authorized_keys)
            box.power_on()
        except BaseException:
            box.remove()
            raise
        finally:
            box.lock.release()
        return box

    def _remove_all(self):
        with self._lock:
            self._is_closed = True
        with ExitStack() as stack:
            for box in self.boxes:
                stack.callback(box.join)
                stack.callback(box.remove)


class BoxIsOff(AssertionError):
    """A command cannot run, because its box is off."""


class Box:
    """One machine.  In it, /var/log has start.log, sshd.log and power.log."""

    def __init__(self, rack, number, user, on_poweroff):
        self.ip, self.user, self.host_key = f"{rack.network}.{number}", user, ""
        self.lock = threading.RLock()
        self._rack, self._number, self._on_poweroff = rack, number, on_poweroff
        self._cable, self._parts, self._watchers = f"{rack.bridge}-{number}", ExitStack(), []
        self._holder = self._init = self.paused_uptime = None
        self._home = "root" if user == "root" else f"home/{user}"

    def build(self, disk, script, env, host_key):
        """Its network and its disk belong to a process that lasts through reboots."""
        self._parts.callback(self._rack._free.append, self._number)
        self._folder = tempfile.mkdtemp(prefix="box-", dir=self._rack.folder)
        self._parts.callback(os.rmdir, self._folder)
        words = "unshare", "--net", "--mount", "sh", "-c", HOLD, "box", self._folder, disk
        self._holder = self._parts.enter_context(_start(words))
        self._parts.callback(self._holder.kill)
        assert self._holder.stdout.readline() == b"\n", "no disk for the box"
        pid, mac = self._holder.pid, f"02:00:00:00:01:{self._number:02x}"
        run(IP, "link", "add", self._cable, "master", self._rack.bridge, "type", "veth",
            "peer", "eth0", "address", mac, "netns", pid)  # fmt: skip
        self._parts.callback(run, IP, "link", "delete", self._cable)
        lines = f"address add {self.ip}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        inside = "nsenter", "--net", "-t", str(pid), IP, "-batch", "-"
        subprocess.run(inside, input=lines.encode(), check=True, timeout=DEADLINE_S)
        self._disk = Path(f"/proc/{pid}/root{self._folder}")
        self._install(script, env, host_key)
        if self._rack.shared:
            (self._disk / "shared").symlink_to(self._rack.shared)
        if self._rack.pauses_uptime:
            (self._disk / "uptime").touch()
            self.paused_uptime = 0
            self.advance(FIRST_UPTIME)

    def advance(self, seconds):
        """Move the paused uptime forward by whole seconds."""
        with self.lock:
            self.paused_uptime += seconds
            if self._holder is not None:
                with (self._disk / "uptime").open("r+") as file:  # It must never be empty.
                    file.write(f"{self.paused_uptime}.00 0.00\n")

    def read(self, path):
        """Return the text of a file in the box, or "" if it is missing or the box is off."""
        with self.lock, suppress(OSError):
            if self.is_on:
                return Path(f"/proc/{self._init.pid}/root{path}").read_text()
        return ""

    def _install(self, script, env, host_key):
        words = shlex.join(f"{name}={value}" for name, value in env.items())
        shell = "" if script.startswith("#!") else "sh"
        self._write("etc/rack/script", script, 0o700)
        self._write("etc/rack/start", f"exec env {words} {shell} /etc/rack/script", 0o600)
        self._write("etc/ssh/sshd_config", SSHD_CONFIG)
        key = self._disk / "upper/etc/ssh/ssh_host_ed25519_key"
        if host_key is None:
            public = new_key(key)
        else:
            self._write("etc/ssh/ssh_host_ed25519_key", host_key, 0o600)
            public = subprocess.check_output(["ssh-keygen", "-y", "-f", key], text=True)
        self.host_key = " ".join(public.split()[:2])
        self._write("etc/ssh/ssh_host_ed25519_key.pub", f"{self.host_key}\n")
        for name in ("poweroff", "shutdown", "halt", "reboot", "systemctl", "telinit"):
            for folder in {os.path.realpath(one) for one in PATH.split(":")}:
                self._write(f"{folder[1:]}/{name}", STAND_IN, 0o755)
        self._write("usr/local/bin/python3", f'#!/bin/sh\nexec {node_python()} "$@"\n', 0o755)
        for name, text in self._rack.programs.items():
            self._write(f"usr/local/bin/{name}", text, 0o755)
        users = "root:*:0:0::/root:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\n"
        if self.user != "root":
            users += f"{self.user}:*:1000:1000::/{self._home}:/bin/sh\n"
        self._write("etc/passwd", users)
        self._write("etc/shadow", f"root:*:::::::\n{self.user}:*:::::::\n", 0o600)
        keys = self._disk / self._home / ".ssh/authorized_keys"
        keys.parent.mkdir(parents=True)
        keys.touch()
        for path in (keys, keys.parent, keys.parent.parent) if self.user != "root" else ():
            os.chown(path, 1000, 1000)

    def _write(self, name, text, mode=0o644):
        path = self._disk / "upper" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)

    @property
    def is_on(self):
        return (init := self._init) is not None and init.returncode is None

    @property
    def var_lib(self):
        """The path of the box's /var/lib on this machine.  It works while the box is off, too."""
        return self._disk / "var-lib"

    def authorize(self, key):
        """Let this public key log in as its user."""
        with self.lock, (self._disk / self._home / ".ssh/authorized_keys").open("a") as file:
            file.write(f"{key.strip()}\n")

    def power_on(self):
        with self.lock:
            if self.is_on:
                return
            assert self._holder is not None, "the box was removed"
            self._init = init = _start((
                "nsenter", "--net", "--mount", "-t", str(self._holder.pid),
                "unshare", "--mount", "--pid", "--uts", "--ipc", "--kill-child",
                "sh", "-c", MOUNT, "box", self._folder, str(uuid.uuid4()), str(Path(node_python()).parents[1]),
                *WITHOUT_POWER, "sh", "-c", INIT,
            ))  # fmt: skip
            said = init.stdout.readline()
            init.stdout.close()
            watcher = threading.Thread(target=self._watch, args=(init,), daemon=True)
            watcher.start()
            self._watchers.append(watcher)
            assert said == b"up\n", "the box did not boot"
            self.plug(True)

    def _watch(self, init):
        code = init.wait()
        with self.lock:
            init.stdin.close()
            if self._init is init:
                self.plug(False)
        if code == POWERED_OFF and self._on_poweroff is not None:
            self._on_poweroff()

    def power_off(self):
        """As if its plug were pulled.  Its disk stays, and `on_poweroff` is not called."""
        with self.lock:
            if (init := self._init) is not None:
                self.plug(False)
                self._init = None
                init.stdin.close()
                init.wait(DEADLINE_S)

    def reboot(self):
        with self.lock:
            self.power_off()
            self.power_on()

    def remove(self):
        """Turn it off, and free its disk and its address."""
        with self.lock, self._parts:
            self.power_off()
            self._holder = None

    def join(self):
        for watcher in self._watchers:
            watcher.join(DEADLINE_S)

    def plug(self, is_in):
        with self.lock:
            if self._holder is not None:
                run(IP, "link", "set", self._cable, "up" if is_in else "down")

    def change_address(self):
        """Give it another address in place of `ip`, and return that.  Open connections hang."""
        number = self._rack._free.popleft()
        self._parts.callback(self._rack._free.append, number)
        old, self.ip = self.ip, f"{self._rack.network}.{number}"
        self.run(f"ip address del {old}/24 dev eth0 && ip address add {self.ip}/24 dev eth0")
        return self.ip

    def run(self, command, check=True):
        """What this shell command prints, run in the box as root.  It needs no network."""
        with self.lock:
            pid = self._init.pid if self.is_on else None
            first = ""
            with suppress(OSError):
                first = Path(f"/proc/{pid}/task/{pid}/children").read_text().strip()
            if not first:
                raise BoxIsOff
        words = "nsenter", "-t", first, "-m", "-n", "-p", "-u", "-i", *WITHOUT_POWER, "sh", "-c"
        done = subprocess.run(
            [*words, command], env={"PATH": PATH, "HOME": "/root"}, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, errors="replace", timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        assert not check or done.returncode == 0, f"{command}: {done.returncode}: {done.stderr}"
        return done.stdout


def _start(words):
    return subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PATH": PATH, "HOME": "/root"},
        start_new_session=True,
    )  # fmt: skip
