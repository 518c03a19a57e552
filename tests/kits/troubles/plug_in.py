"""The column of a plug-in that has only the four required methods."""

import json
import os
import shutil
import signal
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.kits.node_python import node_python
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.troubles import file_cloud
from tests.kits.troubles.site import RENTALS_ARE_RATIONED, Impossible, Site
from tests.kits.troubles.stage import Stage

_LOGIN = """cloud=${{0%/*}} machine=$1; shift
[ ! -e $cloud/offline ] || {{ echo "Network is unreachable" >&2; exit 255; }}
[ ! -e $cloud/stopped-$machine -a ! -e $cloud/destroyed-$machine ] || exit 255
echo $$ >>$cloud/connections
cd $cloud/$machine
exec env -i HOME=$PWD PATH={path}:/usr/bin:/bin "$@"
"""
_STOPPED = "has stopped"


class PlugIn(Site):
    """Its machines are groups of local processes, each with a HOME of its own."""

    kind = "file_cloud:Machines"
    taken_cause = _STOPPED
    death_cause = "137.*memory"
    break_machines_for_a_while = RENTALS_ARE_RATIONED
    stop = Impossible("without the method `resume`, a stopped machine counts as gone")

    def open(self):
        self.stage, self._cloud = Stage(self.folder / "stage"), self.folder / "cloud"
        self._cloud.mkdir()
        (self._cloud / "login").write_text(_LOGIN.format(path=os.path.dirname(node_python())))
        shutil.copy(file_cloud.__file__, self.project)
        self.provider["folder"] = str(self._cloud)
        self.callback(lambda: [*map(file_cloud.power_off, self._cloud.glob("m*"))])

    def machines(self):
        return len([*self._cloud.glob("m*/order")])

    def _mark(self, state, *numbers):
        for number in numbers:
            (self._cloud / f"{state}-m{number}").touch()

    def _end_latest(self, state):
        number = self.machines()
        self._mark(state, number)
        file_cloud.power_off(self._cloud / f"m{number}")

    @contextmanager
    def outage(self):
        (self._cloud / "offline").touch()
        for pid in (self._cloud / "connections").read_text().split():
            with suppress(OSError):
                if f"HOME={self._cloud}/".encode() in Path(f"/proc/{pid}/environ").read_bytes():
                    os.kill(int(pid), signal.SIGKILL)
        yield
        (self._cloud / "offline").unlink()

    @contextmanager
    def take(self):
        self._end_latest("stopped")
        yield

    def take_for_good(self):
        self._end_latest("stopped")
        return _STOPPED

    def take_while_booting(self, count, start):
        self.group["spot"] = True
        self._mark("booting", *range(1, count + 1))
        start()
        for number in range(1, count + 1):
            self.until(lambda number=number: self.machines() == number, "a machine is ordered")
            self._end_latest("stopped")

    take_spot_while_booting = take_while_booting

    def use_sshd(self):
        """Let the first machine be a real SSH host, whose key the plug-in knows."""
        self._lab = self.enter_context(Lab(self.folder / "lab", QUICK))
        self._host = self._lab.host()
        self._publish_address()

    def _publish_address(self):
        self.publish_address(self._host, key_file=str(self._lab.key), host_key=self._lab.host_key)

    def publish_address(self, host, **login):
        """Give every machine the address of this SSH host."""
        address = {"host": host.address, "port": host.port, **login}
        (self._cloud / "new-ssh").write_text(json.dumps(address))
        (self._cloud / "new-ssh").rename(self._cloud / "ssh")

    def move(self):
        """This needs `use_sshd`."""
        self._host.change_port()
        self._publish_address()

    def add_spare_machine(self):
        """The cloud has any number of them."""

    def break_first_host(self):
        self._mark("stopped", 1)
        return _STOPPED

    def break_all_machines(self):
        self._mark("stopped", *range(1, 50))
        return _STOPPED

    def ask_for_browser(self):
        (self._cloud / "login").write_text(f"exec {self.stage.browser_login()}")
