"""Two free plug-ins that never give a machine. Each request leaves a file in their folder."""

import json
from contextlib import suppress
from pathlib import Path

from cluster_reconciler import Machine, ProviderError
from cluster_reconciler.executors.machines import Traits


class Busy:
    """A scheduler whose queue does not move."""

    settle_time = 0
    traits = Traits(is_free=True)

    def __init__(self, folder):
        self.folder = Path(folder)
        self.folder.mkdir(exist_ok=True)

    def create(self, name, tags, shape):
        new = self.folder / f"{name}.new"
        new.write_text(json.dumps(dict(tags)))
        new.rename(self.folder / f"{name}.json")
        return name

    def list(self, tags):
        found = []
        for file in self.folder.glob("*.json"):
            with suppress(FileNotFoundError):
                has, name = json.loads(file.read_text()), file.stem
                if tags.items() <= has.items():
                    found.append(Machine(name, name, has, waiting="its turn", is_queued=True))
        return found

    def address(self, machine):
        return None

    def destroy(self, machine):
        (self.folder / f"{machine}.json").unlink(missing_ok=True)
        return True


class Full(Busy):
    """A provider that cannot show its capacity, and refuses every request."""

    def create(self, name, tags, shape):
        (self.folder / name).touch()
        raise ProviderError("all machines are taken")
