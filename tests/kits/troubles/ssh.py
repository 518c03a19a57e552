"""The column of SSH hosts."""

from contextlib import contextmanager

from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.ssh.outage_kit import cut_off
from tests.kits.troubles.site import NOT_RENTED, Impossible, Site
from tests.kits.troubles.stage import Stage
from tests.kits.troubles.table import NO_ANSWER


class Ssh(Site):
    """A machine is a slot on a host.  A host is taken by a power cut, and boots again later."""

    kind = "ssh"
    taken_cause = NO_ANSWER
    take_while_booting = Impossible("a node gets its slot only after a login to the host")
    break_machines_for_a_while = take_while_booting
    take_spot_while_booting = NOT_RENTED
    take_for_good = Impossible("a host keeps its disk, so the outputs stay there")

    def open(self):
        self.stage = Stage(self.folder / "stage")
        self._lab = self.enter_context(Lab(self.folder / "lab", QUICK))
        self._host = self._lab.rebooting_host()
        self.provider |= {"hosts": [self._host.name], "ssh_config": str(self._lab.config)}

    def machines(self):
        return sum(event["step"] == "machine_reachable" for event in self.events())

    @contextmanager
    def outage(self):
        reconnect = cut_off(self._lab, self._host)
        yield
        reconnect()

    @contextmanager
    def take(self):
        self._host.power_off()
        yield
        self._host.power_on()

    @contextmanager
    def stop(self):
        with self.take():
            yield "cannot be fetched"

    def move(self):
        """The host's name then leads to another place, as after a change in the DNS."""
        self._host.change_port()
        with self._lab.known_hosts.open("a") as file:
            file.write(f"[{self._host.address}]:{self._host.port} {self._lab.host_key}")
        self._lab.configure_first(f"Host {self._host.name}\n Port {self._host.port}")

    def leave_silent_machine(self):
        assert self.shows(f"`hosts gone .*{self._host.name}` starts its nodes elsewhere")
        self._host.power_off()
        self.run("hosts", "gone", self._host.name)

    def add_spare_machine(self):
        self.provider["hosts"].append(self._lab.host().name)

    def break_first_host(self):
        self.provider["hosts"].insert(0, self._lab.small_host(megabytes=2).name)
        return "No space left on device"

    def break_all_machines(self):
        self.stage.use_python_of_another_cpu()
        return "Exec format error"

    def ask_for_browser(self):
        self._lab.configure_first(f"ProxyCommand {self.stage.browser_login()}")
