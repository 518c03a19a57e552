"""A stepped clock for the first process, the agent and the keepers of a pod or Slurm job."""

import shlex
import tempfile
from pathlib import Path

from tests.kits.clocks import KeeperClock
from tests.kits.schedulers.box import INSIDE


class MachineClock(KeeperClock):
    """Keeps its files in a new folder of the test cluster.  Give `setting` to the provider."""

    def __init__(self, cluster):
        folder = Path(tempfile.mkdtemp(prefix="clock-", dir=cluster.folder))
        folder.chmod(0o755)
        super().__init__(folder / "offset")
        inside = f"{INSIDE}/{folder.name}"
        preamble = shlex.quote(self.preamble.replace(str(folder), inside))
        (folder / "python").write_text(
            '#!/bin/sh\n[ "$3" = -c ] || exec python3 "$@"\n'
            f'code=$4; shift 4; exec python3 -I -S -c {preamble}"$code" "$@"\n'
        )
        (folder / "python").chmod(0o755)
        self.folder, self.setting = inside, f"python = '{inside}/python'"

    def pod_spec(self, containers=()):
        """Return the part of a pod template that mounts this clock, with further `containers`."""
        node = {"name": "node", "volumeMounts": [{"name": "clock", "mountPath": self.folder}]}
        volume = {"name": "clock", "hostPath": {"path": self.folder}}
        return {"containers": [node, *containers], "volumes": [volume]}
