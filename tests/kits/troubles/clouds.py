"""The columns of Vast.ai and EC2, whose simulators run real SSH servers."""

from contextlib import contextmanager

import pytest

from tests.kits.clouds import vast_container
from tests.kits.clouds.cloud_clock import CloudClock
from tests.kits.clouds.ec2_kit import cloud_in
from tests.kits.clouds.fake_ec2 import REGION, Refusal
from tests.kits.clouds.fake_vast import FakeVast
from tests.kits.clouds.rack import Rack
from tests.kits.clouds.shutdown_timers import await_timer_check
from tests.kits.clouds.vast_kit import environment
from tests.kits.troubles.site import RENTALS_ARE_RATIONED, Site
from tests.kits.troubles.stage import Stage
from tests.kits.waiting import NEVER_S


class _Cloud(Site):
    break_machines_for_a_while = RENTALS_ARE_RATIONED

    def open_rack(self):
        self.stage = Stage(self.folder / "stage")
        rack = self.enter_context(Rack(self.folder / "rack"))
        rack.shared = self.stage.folder
        return rack

    def new_clock(self):
        patches = self.enter_context(pytest.MonkeyPatch.context())
        return CloudClock(self.folder / "clock", self._fake, patches)

    def pass_time(self, seconds):
        super().pass_time(seconds)
        await_timer_check(*self._fake.rack.boxes)

    def add_spare_machine(self):
        """The cloud has any number of them."""

    def ask_for_browser(self):
        self.proxy_ssh_through(self.stage.browser_login())


class Vast(_Cloud):
    """Its machines are spot rentals, which are taken by a higher bid."""

    kind = "vast"
    taken_cause = "outbid"

    def open(self):
        self._fake = self.enter_context(FakeVast(self.open_rack(), speed=20, load=0.1, lag=0.1))
        self.variables |= environment(self.folder)
        self.provider |= self._fake.settings()
        self.group |= {"image": "pytorch/pytorch", "spot": True}

    def machines(self):
        return len(self._fake.rentals)

    @property
    def _latest(self):
        return [*self._fake.rentals.values()][-1]

    @contextmanager
    def outage(self):
        rental, self._fake.outage = self._latest, "503"
        rental.box.plug(False)
        for port in rental.ports.values():
            port.cut()
        yield
        rental.box.plug(True)
        self._fake.outage = None

    @contextmanager
    def take(self):
        self.take_for_good()
        yield

    def take_for_good(self):
        self._fake.outbid(self._latest.id)
        return self.taken_cause

    def take_while_booting(self, count, start):
        def loads(number):
            return self.machines() == number and self._latest.status == "loading"

        quick, self._fake.load = self._fake.load, NEVER_S
        start()
        for number in range(1, count + 1):
            self.until(lambda number=number: loads(number), "a machine loads its image")
            if number == count:
                self._fake.load = quick
            self._fake.outbid(self._latest.id)

    take_spot_while_booting = take_while_booting

    @contextmanager
    def stop(self):
        """The reconciler starts the machine again."""
        self._fake.stop(self._latest.id)
        yield "stopped machine"

    def move(self):
        rental = self._latest
        with rental.lock:
            old = rental.ports[22]
            rental.ports[22] = vast_container.MappedPort(self._fake.host, 22, lambda: rental.box)
            old.close()

    def break_first_host(self):
        return self._break(self._fake.offers[:1], "failed to create shim task: no such device")

    def break_all_machines(self):
        return self._break(self._fake.offers, "exec format error")

    def _break(self, offers, cause):
        message = f"Error response from daemon: OCI runtime create failed: {cause}"
        self._fake.broken_hosts = {offer["machine_id"]: message for offer in offers}
        return cause


class Ec2(_Cloud):
    """Its machines are spot instances, which are taken by an interruption."""

    kind = "ec2"
    taken_cause = "preempted by EC2"

    def open(self):
        self._fake = self.enter_context(cloud_in(self.folder, self.open_rack()))
        self.provider["region"] = REGION
        self.group |= {"instance_type": "m5.large", "spot": True}

    def machines(self):
        return len(self._fake.instances)

    @property
    def _latest(self):
        return [*self._fake.instances.values()][-1]

    @contextmanager
    def outage(self):
        box, faults = self._latest.box, self._fake.faults
        for operation in ("DescribeInstances", "TerminateInstances", "RunInstances"):
            faults[operation] = [Refusal("Unavailable", status=503)] * 10_000
        box.plug(False)
        yield
        box.plug(True)
        faults.clear()

    @contextmanager
    def take(self):
        self.take_for_good()
        yield

    def take_for_good(self):
        self._fake.preempt(self._latest.id)
        return self.taken_cause

    def take_while_booting(self, count, start):
        self._fake.launch_failure = lambda instance: (
            "Server.SpotInstanceTermination" * (self.machines() <= count)
        )
        start()

    take_spot_while_booting = take_while_booting

    @contextmanager
    def stop(self):
        """The reconciler starts the instance again."""
        self._fake.stop(self._latest.id)
        yield "stopped machine"

    def move(self):
        """As when an Elastic IP address is associated with the instance."""
        self._latest.public = self._latest.box.change_address()

    def break_first_host(self):
        self._fake.launch_failure = lambda instance: "Server.InternalError" * (self.machines() == 1)
        return "InternalError"

    def break_all_machines(self):
        self._fake.launch_failure = lambda instance: "Client.InternalError"
        return "InternalError"
