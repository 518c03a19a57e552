"""What a lost machine, an unchanged checkpoint and a finished job cost, at the clouds' stand-ins.

    python -m tests.proofs.night_costs [copies] [vast] [ec2]

`copies` follows a spot job, and then outbids it.  The others let a job end without a reconciler, and
wait until its machine stops.  Only `checkpoint_every` is scaled down.  It needs root.
"""

import re
import sys
import tempfile
import time
from pathlib import Path

from cluster_reconciler.executors.node.checkpoints import QUIET_S
from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

EVERY_S, SAVE_S, COPIES, BASE_BYTES = 60, 50, 4, 50 * 10**6
"""Saves that come a little more often than copies are the worst case."""
BILLED_S_MAX = 600
TOP = "unattended = 'finish'\nbudget = { total = 5.00 }"
IMAGE = "image = 'pytorch/pytorch'\n"
TRAINING = f"""command = '''set -e; test -e ckpt/time && echo from $(cat ckpt/time) && exit
mkdir ckpt; head -c {BASE_BYTES} /dev/urandom >ckpt/base; date +%s.%N >ckpt/time
until test -e /run/go; do sleep 0.1; done
while date +%s.%N >ckpt/time; do sleep {SAVE_S}; done'''
spot = true
restart = 'on-failure'
checkpoints = ['ckpt']
checkpoint_every = '{EVERY_S}s'
"""
JOB = """command = 'echo began; until test -e /run/end; do sleep 0.1; done; date +%s.%N >model'
restart = 'never'
outputs = ['model']
"""


def sent_by(box):
    """All bytes on its network, with heartbeats and the headers of TCP and SSH."""
    return int(box.run("grep eth0 /proc/net/dev").split(":")[1].split()[8])


def next_copy(project, known):
    """Wait for one more than `known`, and return when the program saved it."""

    def folders():
        return re.findall(r"copied its checkpoints to (\S+)", project.said())

    project.until(lambda: len(folders()) > known, "a copy arrives", takes_s=3 * EVERY_S)
    return float(Path(project.folder, folders()[known], "ckpt/time").read_text())


def copies(folder):
    with project_at_vast(folder, speed=20) as project:
        project.write(IMAGE + TRAINING, TOP)
        project.up()
        next_copy(project, 0)
        (rental,) = project.fake.running()
        first = sent_by(rental.box)
        time.sleep(2 * EVERY_S)
        resting = sent_by(rental.box) - first

        rental.box.run("touch /run/go")
        saved = next_copy(project, 1)
        transfer, sent, losses = time.time() - saved, sent_by(rental.box), []
        for known in range(2, COPIES + 2):
            before, saved = saved, next_copy(project, known)
            losses.append(time.time() - before)  # Had the machine gone just before this copy.
        later = (sent_by(rental.box) - sent) / COPIES

        project.fake.outbid(rental.id)
        assert project.process.wait(300) == 0
        assert float(re.findall(r"\| from (\S+)", project.said())[0]) >= saved
    limit = EVERY_S + transfer + QUIET_S  # A new save is looked for at that interval.
    print(f"sent until the first copy: {first / 1e6:.1f} MB")
    print(f"sent in two periods without a save, heartbeats included: {resting / 1e3:.0f} kB")
    print(f"sent for each copy with one small change, likewise: {later / 1e3:.0f} kB")
    print(f"from a save to its copy, if that is due: {transfer:.0f} s")
    print(
        f"work at risk before each copy: {[round(one) for one in losses]} s; limit: {limit:.0f} s"
    )
    return max(losses) <= limit and max(resting, later) < BASE_BYTES / 100


def billed_after_the_job(project, box, stopped_at):
    project.process.kill()
    project.process.wait()
    box.run("touch /run/end")
    until(stopped_at, "the machine stops", takes_s=2 * BILLED_S_MAX)
    stopped = stopped_at()[0]
    code, said = project.run("up")
    assert code == 0, said
    billed = stopped - float((project.folder / "outputs/worker-0/model").read_text())
    print(f"from the end of the job until its machine has stopped: {billed:.0f} s")
    return billed <= BILLED_S_MAX


def begin(project):
    project.up()
    project.until(lambda: "| began" in project.said(), "the job runs")


def vast(folder):
    with project_at_vast(folder) as project:
        project.write(IMAGE + JOB, TOP)
        begin(project)
        (rental,) = project.fake.running()
        return billed_after_the_job(
            project, rental.box, lambda: [at for at, now in rental.history if now == "exited"]
        )


def ec2(folder):
    with project_at_ec2(folder) as project:
        project.write(f"{TOP}\n[groups.worker]\n{JOB}")
        begin(project)
        (instance,) = project.cloud.instances.values()
        return billed_after_the_job(project, instance.box, lambda: [at for at, _ in instance.stops])


def main():
    measures = {one.__name__: one for one in (copies, vast, ec2)}
    parser = parser_of(".night_costs", __doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(measures))
    names = parser.parse_args().names or measures
    if unknown := set(names) - set(measures):
        parser.error(f"no such measurement: {', '.join(sorted(unknown))}")
    holds = []
    for name in names:
        print(f"{name}:", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            holds.append(measures[name](Path(folder)))
    return int(not all(holds))


if __name__ == "__main__":
    sys.exit(main())
