"""A small cloud whose machines are boxes of a rack, and destroy themselves by powering off.

`python -m tests.kits.clouds.timer_kit FILE` is a reconciler that takes over what `hand_over` describes.
"""

import pickle
import signal
import sys
from datetime import timedelta
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler import Cluster, MachinesProvider, RetryPolicy
from cluster_reconciler.executors.machines import Machine, SshAddress, Traits
from cluster_reconciler.executors.renting import Offer
from tests.kits.ssh.hosts import new_key

SOON = timedelta(seconds=0.1)
PRICE = 3600.0
"""A dollar a second."""


class Cloud:
    kind, settle_time = "cloud", 0
    traits = Traits(lists_addresses=True, sells=True, self_destruct="poweroff")

    def __init__(self, rack=None, machines=()):
        self.rack, self.machines, self.boxes = rack, dict(machines), []
        self.self_destroyed, self.destroyed = [], []
        self.runs_script, self.lets_in = True, True
        if rack is not None:
            self._key = rack.folder / "key"
            self._public_key = new_key(self._key)

    def keep_disks(self):
        """From now on the reconciler can stop and start its machines."""
        self.traits = replace(self.traits, self_stop="false")

    def stop(self, machine):
        self._switch(machine, is_on=False)

    def resume(self, machine):
        self._switch(machine, is_on=True)

    def _switch(self, machine, is_on):
        (box,) = (one for one in self.boxes if one.name == machine)
        box.power_on() if is_on else box.power_off()
        self.machines[machine] = replace(self.machines[machine], alive=is_on, can_resume=not is_on)

    def offers(self, shape):
        return [Offer("box", PRICE, is_single=False)]

    def rent(self, order):
        def is_off():
            self.machines.pop(order.name, None)
            self.self_destroyed.append(box)

        script = order.script if self.runs_script else ""
        box = self.rack.boot(script, {}, self._public_key, "ubuntu", on_poweroff=is_off, disk="8m")
        box.name = order.name
        self.boxes.append(box)
        address = SshAddress(
            box.ip, user=box.user, key_file=str(self._key), host_key=box.host_key,
            ports=((8000, 41022),),
        )  # fmt: skip
        self.machines[order.name] = Machine(
            order.name, order.name, order.tags, address=address if self.lets_in else None
        )
        return order.name

    def create(self, name, tags, shape):
        raise AssertionError("it sells")

    def list(self, tags):
        return [one for one in self.machines.copy().values() if tags.items() <= one.tags.items()]

    def address(self, machine):
        raise AssertionError("it lists addresses")

    def destroy(self, machine):
        for box in self.boxes:
            if box.name == machine and box.is_on:
                box.power_off()
                self.destroyed.append(box)
        self.machines.pop(machine, None)
        return True


def start(cloud, shape, store, **settings):
    retry = RetryPolicy(
        initial_delay=SOON, max_delay=3 * SOON, endpoint_probe_interval=SOON,
        cancel_timeout=10 * SOON,
    )  # fmt: skip
    provider = MachinesProvider(cloud, **{"lost_after": 2, **settings})
    return Cluster.start(shape, providers=[provider], retry=retry, store=store)


def hand_over(file, cloud, *given, **settings):
    """The command of another reconciler."""
    file.write_bytes(pickle.dumps((cloud.machines, given, settings)))
    return [sys.executable, "-m", "tests.kits.clouds.timer_kit", file]


if __name__ == "__main__":
    known, arguments, keywords = pickle.loads(Path(sys.argv[1]).read_bytes())
    start(Cloud(machines=known), *arguments, **keywords)
    signal.pause()
