"""A real Slurm cluster, with `proctrack/cgroup` and memory limits.

    with Slurm(folder) as slurm:
        slurm.environment        # puts the clients on PATH; they act as `alice`, who is not root
        slurm.admin("scontrol", "suspend", job)
        slurm.jobs(), slurm.home, slurm.signal("slurmctld"), slurm.start_controller()
        slurm.ssh_config()       # a file that knows the login node `login`

    with Slurm(folder, hosts=3, accounting=True) as slurm:
        slurm.fail_host("n2"), slurm.on_host("n1", "ps", "ax")
        slurm.limit("MaxJobsPerUser=1"), slurm.record(job)

The controller runs on the login node `box`.  That is also the only compute node, unless `hosts` asks
for n1, n2 and so on.  Each has 32 CPUs, 8000 MB and four stand-ins for GPUs (`gpu:a100`).  Partition
`p` is the default and allows an hour; jobs of `urgent` preempt those of `p`; `small` has 2 CPUs a
node at most.  It is the installed Slurm, or the one that `.ci/unpack-slurm` has put into SLURM_ROOT.
`python -m tests.kits.schedulers.slurm_cluster FOLDER` keeps one for trials by hand.
"""

import os
import re
import secrets
import shlex
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

from tests.kits.docker.engines import lacking, need
from tests.kits.schedulers.box import ADDRESS, HOME, INSIDE, PATH, UID, USER, Box, keep
from tests.kits.ssh.hosts import QUICK, new_key

CONFIG = f"{INSIDE}/slurm.conf"
CLIENTS = ("sbatch", "squeue", "scancel", "srun", "sinfo", "scontrol", "sacctmgr", "sacct")
ROOT = os.environ.get("SLURM_ROOT", "")

_SETTINGS = """
ClusterName=test
SlurmctldHost=box
SlurmUser=root
StateSaveLocation=/var/lib/state
SlurmdSpoolDir=/var/lib/spool
SlurmdPidFile=/var/lib/slurmd.pid
ProctrackType=proctrack/cgroup
TaskPlugin=task/cgroup
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=200
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=1
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
ReturnToService=2
KillWait=5
MessageTimeout=5
GresTypes=gpu
NodeName=DEFAULT CPUs=32 RealMemory=8000 Gres=gpu:a100:4
{nodes}
PartitionName=p Nodes=ALL Default=YES MaxTime=60
PartitionName=urgent Nodes=ALL MaxTime=60 PriorityTier=2
PartitionName=small Nodes=ALL MaxTime=60 MaxCPUsPerNode=2
"""
_ACCOUNTING = """
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=box
AccountingStorageEnforce=associations,limits,qos
AccountingStorageTRES=gres/gpu
"""
_SLURMDBD = """
DbdHost=box
SlurmUser=root
StorageType=accounting_storage/mysql
StorageHost=127.0.0.1
StorageUser=root
"""
_DATABASE = """
mariadbd --no-defaults --user=root --datadir=/var/lib/database --skip-grant-tables
--innodb-log-file-size=8M --innodb-flush-log-at-trx-commit=0 --innodb-use-native-aio=0
--loose-innodb-snapshot-isolation=OFF
"""


class Slurm(Box):
    def __init__(self, folder, settings="", *, hosts=0, accounting=False):
        """`settings`: further lines of slurm.conf.  With `accounting`, `alice` has the account `lab`
        and the QoS `normal`."""
        need("munged", "slurmctld", "slurmd", *CLIENTS)
        if ROOT and not os.path.isdir(f"{ROOT}/usr"):
            lacking(f"SLURM_ROOT has no Slurm; run .ci/unpack-slurm trixie {ROOT}")
        if accounting and not ROOT:
            need("slurmdbd", "mariadbd")
        super().__init__(folder, over_usr=ROOT and f"{ROOT}/usr")
        network = ADDRESS.rpartition(".")[0]
        self.addresses = {f"n{n}": f"{network}.{10 + n}" for n in range(1, hosts + 1)}
        self.hosts = [*self.addresses] or ["box"]
        self._limits, self._marks = set(), count(1)
        with ExitStack() as undo:
            undo.callback(self.close)
            self._start(settings, accounting)
            undo.pop_all()
        own = f"PATH={PATH} HOME={HOME} USER={USER} LOGNAME={USER} SLURM_CONF={CONFIG}"
        words = (
            f"-n -m -u -S {UID} -G {UID} /usr/bin/env -C {HOME} -u XDG_STATE_HOME -u TMPDIR {own}"
        )
        for name in (*CLIENTS, "getent"):
            self.add_client(name, f"{words} {name}")
        self.environment = {"PATH": f"{self.clients}:{os.environ['PATH']}"}

    def _start(self, settings, accounting):
        nodes = [f"NodeName={name} NodeAddr={at}" for name, at in self.addresses.items()]
        own = _SETTINGS.format(nodes="\n".join(nodes) or "NodeName=box")
        self.write("slurm.conf", f"{own}{_ACCOUNTING * accounting}{settings}\n")
        self.write("gres.conf", "Name=gpu Type=a100 File=/run/nvidia[0-3]\n")
        limits = "ConstrainRAMSpace=yes\nConstrainSwapSpace=yes\n"
        self.write("cgroup.conf", f"CgroupPlugin=cgroup/v1\n{limits}")
        key = self.write("munge.key", secrets.token_hex(64), 0o600)
        devices = "for n in 0 1 2 3; do mknod /run/nvidia$n c 240 $n; done"
        self.run("sh", "-c", f"mkdir /run/munge /var/lib/state /var/lib/spool; {devices}")
        for plugins in Path(ROOT).glob("usr/lib/*/slurm-wlm") if ROOT else ():
            # Those of the installed release would show through.
            self.run("mount", "--bind", plugins, Path("/", plugins.relative_to(ROOT)))
        self.start("munged", f"munged -F -f --key-file={key} --seed-file=/run/munge/seed")
        self.until(lambda: self.run("munge", "-n", check=False))
        if accounting:
            self._start_accounting()
        self.start_controller()
        for name, address in self.addresses.items():
            self.add_name(name, address)
        for name in self.hosts:
            self._start_node(name)
        self._until_idle(self.hosts)
        release = self.admin("sinfo", "--version").split()[1]
        self.release = tuple(map(int, release.split(".")[:2]))

    def _start_node(self, name):
        line = f"env SLURM_CONF={CONFIG} slurmd -D"
        if name == "box":
            self.start("slurmd", line)
        else:
            self.start_host(name, self.addresses[name], line)

    def _until_idle(self, hosts):
        words = "sinfo", "-hNpp", "-o%t", f"--nodes={','.join(hosts)}"
        self.until(lambda: self.admin(*words, check=False).split() == ["idle"] * len(hosts))

    def _start_accounting(self):
        tables = "printf 'create database mysql;\\nuse mysql;\\n'; cat /usr/share/m*/m*_system_tables.sql"
        database = " ".join(_DATABASE.split())
        self.run("sh", "-c", f"mkdir /var/lib/database; ({tables}) | {database} --bootstrap")
        self.start("mariadbd", f"{database} --bind-address=127.0.0.1 --socket=/run/database")
        self.until(lambda: ":3306 " in self.run("ss", "-ltn"))
        self.write("slurmdbd.conf", _SLURMDBD, 0o600)
        self.start("slurmdbd", f"env SLURM_CONF={CONFIG} slurmdbd -D")
        self.until(lambda: ":6819 " in self.run("ss", "-ltn"))
        for line in ("cluster test", "account lab", f"user {USER} account=lab"):
            self.admin("sacctmgr", "-i", "add", *line.split())

    def limit(self, *limits):
        """Sets limits such as `MaxJobsPerUser=1` on the QoS of all jobs, until `clear`."""
        self._limits.update(limits)
        self._change_qos(limits)

    def _change_qos(self, limits):
        """The controller shows a user's limits only beside her jobs, so a mark goes with them."""
        mark = f"Priority={next(self._marks)}"
        self.admin("sacctmgr", "-i", "modify", "qos", "normal", "set", mark, *limits)
        self.until(lambda: mark in self.admin("scontrol", "show", "assoc", "flags=qos").split())

    def record(self, job):
        """The state and exit code in the accounts, such as ("FAILED", "3:0"), once it has ended."""
        words = "sacct", "-nPX", f"--jobs={job}", "--format=End,State,ExitCode"
        ended = r"(?m)^\d[^|]*\|(\w+).*\|(.*)$"
        return self.until(lambda: re.search(ended, self.admin(*words))).groups()

    def fail_host(self, name):
        """Pulls its cable and its plug, for good.  So mark the test with `own_slurm`."""
        self.run("ip", "link", "set", name, "down")
        self.signal(name)
        for state in ("DRAIN", "DOWN"):  # Unless it is drained, its last message may bring it back.
            self.admin("scontrol", "update", f"NodeName={name}", f"State={state}", "Reason=test")

    def start_controller(self):
        self.start("slurmctld", f"env SLURM_CONF={CONFIG} slurmctld -D")
        self.until(lambda: ":6817 " in self.run("ss", "-ltn"))

    def admin(self, *words, check=True):
        """Runs a client as root."""
        return self.run(f"SLURM_CONF={CONFIG}", *words, check=check)

    def jobs(self, states="PENDING,RUNNING,SUSPENDED,CONFIGURING,COMPLETING"):
        """Their names by their ids."""
        lines = self.admin("squeue", "-ho%i %j", f"--states={states}").splitlines()
        return dict(line.split(" ", 1) for line in lines)

    def clear(self):
        """Ends all jobs, lifts the limits, and empties the home."""
        if jobs := self.jobs():
            self.admin("scancel", *jobs, check=False)
            self.until(lambda: not self.jobs())
        if self._limits:
            self._change_qos([re.sub(r"=[^=,]+(?=,|$)", "=-1", one) for one in self._limits])
            self._limits.clear()
        self.run("find", HOME, "-mindepth", "1", "-delete")

    def ssh_config(self):
        """Starts an sshd with the default limits, unless it runs.  Its log is `sshd.log`."""
        config = self.folder / "ssh_config"
        if not config.exists():
            need("sshd", "ssh", "busybox")
            new_key(self.folder / "key")
            (self.folder / "known_hosts").write_text(f"login {new_key(self.folder / 'host_key')}")
            server = self.write(
                "sshd.conf",
                f"HostKey {INSIDE}/host_key\nAuthorizedKeysFile {INSIDE}/key.pub\nStrictModes no\n"
                f"PasswordAuthentication no\nSetEnv SLURM_CONF={CONFIG}\n{QUICK}\n",
            )
            self.run("mkdir", "/run/sshd")
            self.start("sshd", f"/usr/sbin/sshd -D -e -f {server}")
            self.until(lambda: ":22 " in self.run("ss", "-ltn"))
            way = ["nsenter", "-t", str(self.pid), "-n", "busybox", "nc", "127.0.0.1", "22"]
            config.write_text(
                f"Host login\n User {USER}\n ProxyCommand {shlex.join(way)}\n"
                f" IdentityFile {self.folder}/key\n UserKnownHostsFile {self.folder}/known_hosts\n"
            )
        return config


if __name__ == "__main__":
    keep(partial(Slurm, hosts=3, accounting=bool(ROOT)))
