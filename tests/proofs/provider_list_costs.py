"""Measure what it costs a sweep or a service to list several providers.

simulated  200 tasks of mixed lengths on three free providers, against one queue for their machines
real       60 tasks of 5 s on two local slots and two SSH hosts, beside GNU parallel
planning   the driver's CPU time for each job that ends among 10 000, against one provider
queue      a simulated job's start after 3 h in a queue while its other entries stay full, against
           the queue alone
failover   simulated sweeps whose tasks fit only some providers, without `failover` and with it
service    a simulated fortnight of 8 workers on a lab, spot and on-demand machines, with outages:
           its cost against ideal placement, and the share of the time that the workers are up
reuse      200 simulated tasks of 5 minutes on 4 free slots and 8 rentals that take 6 minutes to
           boot and set up, without `reuse` and with it

The exit code is 1 if an aim is missed.
"""

import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from datetime import timedelta
from functools import partial

from loguru import logger
from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.providers.ssh.placement import PAUSE_S
from cluster_reconciler.messages.group import ListedProvider
from tests.kits.decider.listed_pools import Pools, reusing
from tests.kits.decider.several_providers import entry
from tests.kits.decider.unfit_providers import HOUR, SCENES, minutes_to_start
from tests.kits.ssh.hosts import Lab
from tests.proofs.command_line import parser_of
from tests.proofs.worker_costs import FORTNIGHT_H, PRICES, WORKERS, MeteredWorkers

ROOMS = {"desk": 2, "lab": 4, "attic": 6}
MACHINES = sum(ROOMS.values())
LENGTHS_S = (10, 30, 60, 120, 600)
TASKS = 60
TASK_S = 5
IDEAL_S = TASKS * TASK_S / 4
OUTAGES = {"lab": (168, 6, 4), "spot": (72, 1, 99)}
"""The mean hours between a provider's outages, the hours that one lasts, and its slots otherwise."""
SPOT_LASTS_H = 48
COST_AIM = 1.1
UP_AIM = 0.994


class Hosts(MemoryProvider):
    """Says that it is full as SSH hosts do, and is asked again as soon."""

    def __init__(self, name, room, now, started):
        super().__init__(name, now=now)
        self.capacity = room
        self._started = started

    def prepare_lease(self, identity, spec, price_max):
        if self.world.size < self.capacity:
            return None
        return msg.CreateDeferred(timedelta(seconds=PAUSE_S), is_full=True)

    def start_bootstrap(self, session, context):
        super().start_bootstrap(session, context)
        self._started(self, context.identity)


class Sweep(SteppingWorld):
    """Runs tasks of the given lengths without the checks of invariants, as in production.

    Only the single provider gets a `parallel`.  A list must find out how much room there is.
    """

    def __init__(self, lengths, *, is_listed):
        self._lengths = lengths
        self.ended = 0
        self.driver_s = 0.0
        boot = msg.BootSpec(start_swactor_command="run", lifecycle=msg.Lifecycle(restart="never"))
        group = msg.RunNodeGroupSpec(1, "t", "worker", len(lengths), "desk", boot=boot)
        if is_listed:
            rooms = ROOMS
            entries = tuple(ListedProvider(name, group.shape, boot) for name in rooms)
            group = replace(group, providers=entries)
        else:
            rooms = {"desk": MACHINES}
            group = replace(group, parallel=MACHINES)
        super().__init__(
            msg.ClusterShape(1, 1, (group,)),
            providers=lambda now: [Hosts(*room, now, self._started) for room in rooms.items()],
        )
        driver = self.cluster._driver
        driver._guard = None
        driver.planning._always = False
        driver.handle = partial(self._timed, driver.handle)

    def check(self):
        pass

    def _timed(self, handle, *arguments):
        begun = time.process_time()
        outputs = handle(*arguments)
        self.driver_s += time.process_time() - begun
        return outputs

    def _started(self, provider, identity):
        index = int(identity.node.removeprefix("t-"))
        self.after(self._lengths[index], partial(self._end, provider, identity))

    def _end(self, provider, identity):
        self.ended += provider.exit(identity)

    def seconds_until(self, ended):
        return self.run_until(lambda: self.ended >= ended, within=86_400)


def simulated(turns):
    ratios = []
    for seed in range(turns):
        chance = random.Random(seed)
        lengths = [chance.choice(LENGTHS_S) * chance.uniform(0.5, 1.5) for _ in range(200)]
        listed = Sweep(lengths, is_listed=True).seconds_until(len(lengths))
        single = Sweep(lengths, is_listed=False).seconds_until(len(lengths))
        print(f"  three providers {listed:.0f} s, one queue {single:.0f} s")
        ratios.append(listed / single)
    return statistics.median(ratios)


def planning(turns):
    """Time all that the driver does for 200 tasks, also for the requests that find no room."""
    chance = random.Random(0)
    lengths = [chance.uniform(0.5, 1.5) for _ in range(10_000)]
    sweeps = [Sweep(lengths, is_listed=True), Sweep(lengths, is_listed=False)]

    for sweep in sweeps:
        sweep.seconds_until(MACHINES)

    def milliseconds():
        """Alternate every ten tasks, so that a change in the machine's speed affects both."""
        ended = {sweep: sweep.ended for sweep in sweeps}
        for sweep in sweeps:
            sweep.driver_s = 0.0
        for tasks in range(10, 201, 10):
            for sweep in sweeps:
                sweep.seconds_until(ended[sweep] + tasks)
        return [1000 * sweep.driver_s / (sweep.ended - ended[sweep]) for sweep in sweeps]

    ratios = []
    for _ in range(turns):
        listed, single = milliseconds()
        print(f"  for each job: three providers {listed:.2f} ms, one provider {single:.2f} ms")
        ratios.append(listed / single)
    return statistics.median(ratios)


def real(turns):
    ratios = []
    for _ in range(turns):
        with tempfile.TemporaryDirectory() as folder, Lab(folder) as lab:
            hosts = [lab.host().name for _ in range(2)]
            ratios.append(_time_ours(lab, hosts) / IDEAL_S)
            if shutil.which("parallel"):
                _time_parallel(lab, hosts)
            else:
                print("  GNU parallel is not installed")
    return statistics.median(ratios)


def _time_ours(lab, hosts):
    (lab.folder / "cluster.toml").write_text(
        f"[providers.ssh]\nhosts = {hosts}\nslots = 1\nssh_config = 'config'\n"
        f"[groups.t]\ncount = {TASKS}\nrestart = 'never'\ncommand = '{_task(lab)}'\n"
        "provider = [{ name = 'process', parallel = 2 }, 'ssh']\n"
    )
    return _time(lab, "up", [sys.executable, "-m", "cluster_reconciler", "up"])


def _time_parallel(lab, hosts):
    logins = ",".join(["2/:", *(f"1/{host}" for host in hosts)])
    words = ["parallel", "--ssh", f"ssh -F {lab.config}", "--sshlogin", logins, "-N0", _task(lab)]
    return _time(lab, "GNU parallel", [*words, ":::", *map(str, range(TASKS))])


def _task(lab):
    return f"sleep {TASK_S} && echo done >> {lab.folder}/done"


def _time(lab, name, words):
    """Time a whole command, with its start and its logins."""
    state = tempfile.mkdtemp(dir=lab.folder)
    own = {"XDG_STATE_HOME": state, "PARALLEL_HOME": state}
    (lab.folder / "done").write_text("")
    begun = time.monotonic()
    done = subprocess.run(
        words, cwd=lab.folder, env=os.environ | own, capture_output=True, text=True, check=False
    )
    seconds = time.monotonic() - begun
    assert done.returncode == 0, done.stdout + done.stderr
    assert (lab.folder / "done").read_text() == "done\n" * TASKS
    assert seconds >= IDEAL_S, f"{name} has used more than four slots"
    print(f"  {name}: {seconds:.1f} s, {seconds / IDEAL_S:.2f} times {IDEAL_S:.0f} s", flush=True)
    return seconds


def queue(_turns):
    """Return the worst case that the aim covers.  A visit after a long `wait` is only printed."""
    alone = minutes_to_start()
    cloud = entry("spot", 1)
    late_cloud = entry("spot", 1, wait=2 * HOUR)
    covered = {
        "a sold-out cloud after 2 h": minutes_to_start(late_cloud),
        "a busy GPU before the queue": minutes_to_start(first=["desk"]),
        "a busy host after the queue": minutes_to_start("lab"),
        "a second busy scheduler": minutes_to_start(entry("grid", 1)),
        "a cloud that shows no room": minutes_to_start(cloud, shows=msg.Room.UNKNOWN),
        "offers that cannot be rented": minutes_to_start(cloud, shows=msg.Room.FREE),
    }
    late_visit = minutes_to_start(late_cloud, shows=msg.Room.UNKNOWN)
    for case, minutes in covered.items():
        print(f"  {case}: {minutes:.1f} minutes, against {alone:.1f}")
    print(f"  one vain visit after 2 h, which the aim leaves out: {late_visit:.1f} minutes")
    return max(covered.values()) / alone


def failover():
    for name, scene in SCENES.items():
        print(f"  {name}: {scene(False)} without the key, {scene(True)} with it", flush=True)


class Fortnight(MeteredWorkers):
    """Runs workers through invented outages."""

    def __init__(self, seed, stay):
        super().__init__(stay=stay, lab=4, boot_s=360)
        self._chance = random.Random(seed)
        self._back_at = dict.fromkeys(OUTAGES, 0)
        self.ideal_cost = 0.0

    def live_through(self):
        for hour in range(FORTNIGHT_H):
            self._disturb(hour)
            price = PRICES["spot" if self.at["spot"].slots else "demand"]
            self.ideal_cost += (WORKERS - self.at["lab"].slots) * price
            self.run_an_hour()
        return self

    def _disturb(self, hour):
        for name, (every, lasts, slots) in OUTAGES.items():
            if self._chance.random() < 1 / every:
                self._back_at[name] = hour + lasts
                self.at[name].slots = 0
                self.vanish(name)
            elif self._back_at[name] <= hour:
                self.at[name].slots = slots
        if self._chance.random() < self.at["spot"].world.size / SPOT_LASTS_H:
            self.vanish("spot", 1)


def service(turns):
    """Return whether the fortnights with `stay` meet both aims, taken together."""
    totals = {}
    for words, stay in ("without stay", None), ('stay = "4h"', 4 * HOUR):
        runs = [Fortnight(seed, stay).live_through() for seed in range(turns)]
        cost = statistics.mean(run.cost for run in runs)
        ideal = statistics.mean(run.ideal_cost for run in runs)
        up_share = statistics.mean(run.up_share for run in runs)
        print(f"  {words}: ${cost:.0f}, at best ${ideal:.0f}; up {up_share:.2%}", flush=True)
        totals[stay] = cost / ideal, up_share
    ratio, up_share = totals[4 * HOUR]
    print(f"service: {ratio:.3f}, aim {COST_AIM}; up {up_share:.2%}, aim {UP_AIM:.1%}", flush=True)
    return ratio <= COST_AIM and up_share >= UP_AIM


def _rented_sweep(*, reuses):
    """Return the rentals, their hours and the minutes of the sweep, without checks of invariants."""
    group = reusing(200, entry("desk", 4), entry("spot", 8), reuse=reuses)
    world = Pools(group, work=300, boot=120, setup=240)
    world.check = lambda: None
    world.cluster._driver._guard = None
    world.cluster._driver.planning._always = False
    assert world.finish(within=86_400).total() == 200
    assert not world.live
    return world.rentals, world.at["spot"].cost, world.seconds / 60


def reuse(_turns):
    """Return the larger of the rentals and the minutes, each as a share of its aim."""
    for reuses in (False, True):
        rentals, hours, minutes = _rented_sweep(reuses=reuses)
        how = "with" if reuses else "without"
        print(f"  {how} reuse: {rentals} rentals, {hours:.1f} rented hours, {minutes:.1f} minutes")
    return max(rentals / 8, minutes / 92)


PARTS = {
    "simulated": (simulated, 1.05),
    "real": (real, 1.15),
    "planning": (planning, 1.5),
    "queue": (queue, 1.02),
    "reuse": (reuse, 1.0),
}


def main():
    parser = parser_of(".provider_list_costs", __doc__)
    names = [*PARTS, "failover", "service"]
    parser.add_argument("part", nargs="?", choices=names, help="only this one")
    parser.add_argument("--turns", type=int, default=3, help="the median of so many counts (3)")
    options = parser.parse_args()
    logger.disable("cluster_reconciler")
    has_missed = False
    for name in [options.part] if options.part else names:
        if name == "failover":  # It prints counts, and has no aim.
            failover()
            continue
        if name == "service":  # It has two aims.
            has_missed |= not service(options.turns)
            continue
        measure, aim = PARTS[name]
        ratio = measure(options.turns)
        print(f"{name}: {ratio:.3f}, aim {aim}", flush=True)
        has_missed |= ratio > aim
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
