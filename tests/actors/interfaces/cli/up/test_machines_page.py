"""The file and the class of docs/extending/machines.md run through `up`, against a fake cloud."""

import json
import os
import sys

import pytest

from tests.kits.cli.process_kit import up
from tests.kits.documents import blocks, read

__all__ = ["up"]

PAGE = "docs/extending/machines.md"


@pytest.fixture
def up_once(up, tmp_path, repository):
    program = tmp_path / "mycloud"
    program.write_text(
        f'#!/bin/sh\nexec "{sys.executable}" -IS "{repository}/tests/kits/cli/fake_cloud.py" "$@"'
    )
    program.chmod(0o755)
    (tmp_path / "app").mkdir()
    (tmp_path / "app/my_cloud.py").write_text(blocks(PAGE, "python")[0])

    def run(token="right-one", region="south"):
        quick = "[retry]\ninitial_delay = 0.01\nendpoint_probe_interval = 0.05\n"
        (tmp_path / "app/c.toml").write_text(
            blocks(PAGE, "toml")[0].replace("south", region) + quick
        )
        path = f"{tmp_path}:{os.environ['PATH']}"
        return up("app/c.toml", "--once", "--json", PATH=path, CLOUD=str(tmp_path), MY_TOKEN=token)

    return run


def test_the_machines_doc_page_contains_the_complete_example_provider():
    assert blocks(PAGE, "python") == [read("examples/my_cloud.py")]


@pytest.mark.process
def test_the_example_provider_creates_a_machine_per_node_and_destroys_them_all(up_once, tmp_path):
    done = up_once()
    assert done.wait() == 0, done.errors
    assert json.loads(done.out)["counts"]["ready"] == 2
    assert [file.read_text() for file in tmp_path.glob("*.order")] == ["debian-12 in south"] * 2
    assert list(tmp_path.glob("*.machine")) == []
    done.await_nothing_left()


@pytest.mark.process
def test_the_api_token_is_masked_in_an_error_from_the_example_provider(up_once):
    done = up_once(token="wrong-one")
    assert done.wait() == 2
    assert "*** is not valid" in done.errors
    assert "wrong-one" not in done.out + done.errors


@pytest.mark.process
def test_up_with_the_once_flag_exits_4_when_no_machine_can_be_created(up_once):
    done = up_once(region="full")
    assert done.wait() == 4
    assert "gets no machine: sold out\nit failed 5 times" in json.loads(done.out)["error"]
