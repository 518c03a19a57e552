"""A small upload, whose two requests hold no lock between them."""

import asyncio
import math
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.code import tree_in
from cluster_reconciler.executors.node.agent.uploads import Upload
from cluster_reconciler.executors.providers.remote.agent import upload
from cluster_reconciler.executors.providers.remote.agent.upload import Cargo, Uploader
from tests.kits.file_trees import read, write


class Machine:
    """A link whose cache has the beginning of the file at the first request, and then loses it."""

    name, settings = "host", SimpleNamespace(shares_hosts=False)

    def __init__(self, node):
        self.node = node
        self.directories = SimpleNamespace(
            folder=lambda _: str(node), work=lambda _: str(node / "work"), in_use=nullcontext
        )

    async def ask(self, what, **request):
        take = Upload(self.directories, request).take_inline
        if what != "upload" or not take():
            return {}
        [part] = self.node.glob("incoming/*/*")
        part.write_text("all")
        answer = take()
        part.unlink()
        return answer


def test_an_upload_is_intact_even_if_the_machine_loses_the_partial_file(tmp_path):
    name, tree = tree_in(write(tmp_path / "app", {"a": "all of it"}))
    uploader = Uploader(Machine(tmp_path / "node"), "node", {}, lambda *_: None)

    asyncio.run(uploader.bring(lambda *_: Cargo("code", "app", name, tree)))

    assert read(tmp_path / "node/work") == {"a": "all of it"}


@pytest.mark.parametrize(("stalled_s", "limit"), [(math.inf, math.inf), (0, None)])
def test_an_uploads_progress_status_shows_a_deadline_only_while_the_upload_is_stalled(
    tmp_path, monkeypatch, stalled_s, limit
):
    monkeypatch.setattr(upload, "STALLED_S", stalled_s)
    name, tree = tree_in(write(tmp_path / "app", {"a": "all of it"}))
    shown = []
    uploader = Uploader(Machine(tmp_path / "node"), "node", {}, lambda wait, _: shown.append(wait))

    asyncio.run(uploader.bring(lambda *_: Cargo("code", "app", name, tree)))

    assert {wait.seconds for wait in shown} == {limit}
