"""Real SSH hosts on this machine.  Each has its own sshd and its own state directory.

    with Lab(folder) as lab:
        one = lab.host()                # on loopback
        two = lab.isolated_host()       # with its own network and processes; needs root
        SshProvider([one.name, two.name], ssh_config=lab.config)

`python -m tests.kits.ssh.hosts FOLDER COUNT` keeps isolated hosts until it gets TERM.
"""

import os
import random
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.machine import descendants, read_proc
from tests.kits.node_python import node_python
from tests.kits.ports import free_port
from tests.kits.suites import starts_server
from tests.kits.waiting import DEADLINE_S, until

SSHD, IP = (shutil.which(name, path="/usr/sbin:/usr/bin:/sbin:/bin") for name in ("sshd", "ip"))
QUICK = "KexAlgorithms curve25519-sha256"
"""For an sshd.  The key exchange that `ssh` prefers costs several times as much."""


def lacks(what):
    (pytest.fail if os.environ.get("REQUIRE_SERVICES") else pytest.skip)(f"needs {what}")


def run(*words):
    subprocess.run(list(map(str, words)), check=True, capture_output=True, timeout=DEADLINE_S)


def new_key(path, passphrase=""):
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", passphrase, "-f", path)
    return Path(f"{path}.pub").read_text()


def make_bridge(stack):
    """Its name and its network, where this machine is `.1`.  It ends with the stack.

    In 198.18.0.0/15, which is reserved for tests.  The name keeps two labs apart.
    """
    for number in random.SystemRandom().sample(range(512), 5) if IP else ():
        with suppress(subprocess.CalledProcessError):
            # Without an address of its own, it changes with each new host.
            run(IP, "link", "add", f"lab{number}", "address", "02:00:00:00:00:01", "type", "bridge")
            break
    else:
        lacks("root and iproute2, for network namespaces")
    bridge, network = f"lab{number}", f"198.{18 + number // 256}.{number % 256}"
    stack.callback(run, IP, "link", "delete", bridge)
    run(IP, "address", "add", f"{network}.1/24", "dev", bridge)
    run(IP, "link", "set", bridge, "up")
    return bridge, network


class Lab(ExitStack):
    """Hosts `h0`, `h1`, ..., and an SSH configuration that knows them."""

    def __init__(self, folder, settings=""):
        """`settings`: lines for each sshd."""
        super().__init__()
        self._settings = settings
        starts_server("sshd")
        if SSHD is None:
            lacks("sshd (openssh-server)")
        if os.getuid() == 0:
            os.makedirs("/run/sshd", exist_ok=True)
        self.folder, self.hosts, self._bridge = Path(folder), [], None
        self.folder.mkdir(parents=True, exist_ok=True)
        self.config, self.known_hosts, self.key = (
            self.folder / name for name in ("config", "known_hosts", "key")
        )
        new_key(self.key)
        self.host_key = new_key(self.folder / "host_key")
        self.config.write_text(f"IdentityFile {self.key}\nUserKnownHostsFile {self.known_hosts}\n")

    def host(self, settings=""):
        """`settings`: lines for its sshd."""
        return self._add("127.0.0.1", free_port(), (), settings)

    def pam_host(self, rule):
        """It wants a key, and then a keyboard-interactive login by this PAM rule.  Needs root."""
        if os.getuid() != 0:
            lacks("root, for a mount namespace")
        (rules := self.folder / f"pam{len(self.hosts)}").mkdir()
        (rules / "sshd").write_text(
            f"auth required {rule}\nauth required pam_permit.so\n"
            "account required pam_permit.so\nsession required pam_permit.so\n"
        )
        own = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/pam.d && exec "$@"', rules)
        settings = (
            "LogLevel VERBOSE\nUsePAM yes\nKbdInteractiveAuthentication yes\nPermitRootLogin yes\n"
            "AuthenticationMethods publickey,keyboard-interactive"
        )
        return self._add("127.0.0.1", free_port(), own, settings)

    def small_host(self, megabytes, inodes=100_000):
        """Its home is a disk of this size, which only the host sees.  Needs root."""
        if os.getuid() != 0:
            lacks("root, for a mount namespace")
        mount = f'mount -t tmpfs -o size={megabytes}m,nr_inodes={inodes} none "$0" && exec "$@"'
        own = "unshare", "--mount", "sh", "-c", mount, self.folder / f"h{len(self.hosts)}"
        return self._add("127.0.0.1", free_port(), own, "")

    def rebooting_host(self):
        """It has a new boot id after each `power_on`.  Needs root."""
        if os.getuid() != 0:
            lacks("root, for a mount namespace")
        ids = "/proc/sys/kernel/random"
        mount = f'cat {ids}/uuid >"$0" && mount --bind "$0" {ids}/boot_id && exec "$@"'
        own = "unshare", "--mount", "sh", "-c", mount, self.folder / f"h{len(self.hosts)}.boot"
        return self._add("127.0.0.1", free_port(), own, "")

    def isolated_host(self):
        if self._bridge is None:
            self._bridge, self.network = make_bridge(self)
        bridge, number = self._bridge, len(self.hosts) + 2
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = self.enter_context(
            subprocess.Popen(["unshare", "-n", "sh", "-c", "echo; cat"], **pipes)
        )
        holder.stdout.readline()
        inside, address = ("nsenter", "-n", "-t", str(holder.pid)), f"{self.network}.{number}"
        cable = f"{bridge}-{number}"
        run(IP, "link", "add", cable, "type", "veth", "peer", "eth0", "netns", holder.pid)
        self.callback(run, IP, "link", "delete", cable)
        run(IP, "link", "set", cable, "master", bridge, "up")
        for line in (f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up"):
            run(*inside, IP, *line.split())
        own = ("unshare", "--pid", "--mount-proc", "--uts", "--kill-child")
        host = self._add(address, 22, (*inside, *own), "")
        host.cable = cable
        return host

    def _add(self, address, port, prefix, settings):
        settings = f"{settings}\n{self._settings}"
        host = Host(self.folder, f"h{len(self.hosts)}", address, port, prefix, settings)
        self.hosts.append(host)
        self.callback(host.power_off)
        host.power_on()
        self.configure(f"Host {host.name}\n HostName {address}\n Port {port}")
        with self.known_hosts.open("a") as file:
            file.write(f"{address if port == 22 else f'[{address}]:{port}'} {self.host_key}")
        return host

    def configure(self, lines):
        self.config.write_text(f"{self.config.read_text()}{lines}\n")

    def configure_first(self, lines):
        """`ssh` takes the first value of an option."""
        self.config.write_text(f"{lines}\nHost *\n{self.config.read_text()}")

    def master(self, host, *options):
        """The process of a ControlMaster, as a user opens one.  It needs a ControlPath."""
        ssh = ["ssh", "-F", self.config, *options, "-oBatchMode=yes"]
        master = self.enter_context(subprocess.Popen([*ssh, "-MN", host.name]))
        self.callback(master.kill)
        check = [*ssh, "-Ocheck", host.name]
        until(lambda: not subprocess.call(check, stderr=subprocess.DEVNULL), "a master")
        return master


class Host:
    def __init__(self, lab, name, address, port, prefix, settings):
        self.name, self.address, self.port, self._prefix = name, address, port, prefix
        self.home, self.log, self.cable, self.sshd = lab / name, lab / f"{name}.log", None, None
        self.home.mkdir()
        python = node_python()
        self._config = lab / f"{name}.conf"
        self._config.write_text(
            f"{settings}\nListenAddress {address}:{port}\nHostKey {lab}/host_key\nPidFile none\n"
            f"AuthorizedKeysFile {lab}/key.pub\nStrictModes no\nMaxStartups 100:30:200\n"
            "PasswordAuthentication no\nKbdInteractiveAuthentication no\n"
            f"SetEnv HOME={self.home} PATH={os.path.dirname(python)}:/usr/bin:/bin\n"
        )

    def power_on(self):
        self.log.write_text("")
        words = [*self._prefix, SSHD, "-D", "-f", self._config, "-E", self.log]
        self.sshd = subprocess.Popen(words, stdin=subprocess.DEVNULL, start_new_session=True)
        until(lambda: self.log.read_text() or self.sshd.poll() is not None, "sshd starts")
        assert "listening" in self.log.read_text(), self.log.read_text()
        self.plug(True)

    def power_off(self):
        self.plug(False)
        if self.sshd.poll() is None:
            _kill([self.sshd.pid, *descendants(self.sshd.pid)])
            self.sshd.wait()
        until(lambda: not _kill(self.processes()), "its processes end")

    def plug(self, is_in):
        if self.cable:
            run(IP, "link", "set", self.cable, "up" if is_in else "down")

    def hang_up(self):
        """End the present logins, as a restart of a jump host does."""
        _kill([pid for pid in descendants(self.sshd.pid) if b"@notty" in read_proc(pid, "cmdline")])

    def change_port(self):
        """End the present logins, and listen on another port from now on.  The nodes go on."""
        old, self.port = self.port, free_port()
        self._config.write_text(self._config.read_text().replace(f":{old}\n", f":{self.port}\n"))
        self.sshd.send_signal(signal.SIGHUP)
        until(lambda: f"port {self.port}." in self.log.read_text(), "sshd listens again")
        self.hang_up()

    def logins(self):
        return self.log.read_text().count("Accepted publickey")

    def processes(self, program=""):
        """All that logins have started."""
        mark = f"HOME={self.home}".encode()
        pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
        found = (pid for pid in pids if mark in read_proc(pid, "environ").split(b"\0"))
        return sorted(pid for pid in found if read_proc(pid, "comm").startswith(program.encode()))

    def places(self):
        return sorted(self.home.glob(".local/state/cluster-reconciler/host-*/cr-*"))


def _kill(pids):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return pids


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Lab(Path(sys.argv[1]).resolve()) as made:
        for one in [made.isolated_host() for _ in range(int(sys.argv[2]))]:
            print(f"{one.name}: {one.address}, cable {one.cable}, pid {one.sshd.pid}")
        print(f'ssh_config = "{made.config}"', flush=True)
        signal.pause()
