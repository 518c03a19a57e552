"""The outputs of a local node arrive as its command has left them."""

import os
from functools import partial

from cluster_reconciler.executors.providers.common.outputs import Transfer
from cluster_reconciler.executors.providers.process.working_folder import (
    ProcessOptions,
    WorkingFolder,
)
from cluster_reconciler.messages import Fetched


def test_outputs_keep_their_links_modes_and_times(tmp_path):
    (made := tmp_path / "node" / "work" / "d").mkdir(parents=True)
    (tmp_path / "node/begun").touch()
    (made / "a").write_text("1")
    (made / "a").chmod(0o750)
    os.utime(made / "a", ns=(0, 1_000_000_001))
    (made / "hard").hardlink_to(made / "a")
    (made / "soft").symlink_to("a")
    (made / "empty").touch()
    folder = WorkingFolder(tmp_path / "node", ProcessOptions())

    answer = Transfer(str(tmp_path / "out/n-0")).run(partial(folder.fetch_outputs, ["d", "absent"]))

    fetched = tmp_path / "out/n-0/d"
    info = (fetched / "a").stat()
    assert answer == Fetched(4, 1, ("absent",))
    assert (info.st_mode & 0o777, info.st_mtime_ns, info.st_nlink) == (0o750, 1_000_000_001, 2)
    assert [(fetched / name).read_text() for name in ("a", "soft", "empty")] == ["1", "1", ""]
    assert os.listdir(tmp_path / "out") == ["n-0"]
