"""0.11.0 kept no snapshot of a plain service's `copy` folder."""

import signal

import pytest

from tests.compat.runs import Place, until

pytestmark = [pytest.mark.process, pytest.mark.real_start]

SHAPE = """
name = "old"
unattended = "1h"
[groups.api]
count = 2
copy = "app"
command = "sh serve.sh"
ready.output = "up"
"""
SERVER = "echo one >>@PLACE@/ran; echo up; exec sleep 600"


@pytest.mark.parametrize("is_edited", [False, True], ids=["unedited", "edited"])
def test_a_takeover_restarts_no_replica_and_shows_an_edit_that_apply_rolls_out(tmp_path, is_edited):
    with Place(tmp_path / "project") as place:
        # given a service of 0.11.0, whose reconciler has died
        place.write("cluster.toml", SHAPE)
        place.write("app/serve.sh", SERVER)
        place.ask("up -d", build=place.use_release("eccc0e8e"))
        place.kill(place.one("status", "status"), signal.SIGKILL)
        if is_edited:
            place.write("app/serve.sh", SERVER.replace("one", "two"))

        # when the installed build takes over
        place.ask("up -d")

        status = place.one("status", "status")
        assert place.lines("ran") == ["one", "one"]
        assert [node["has_old_code"] for node in status["nodes"]] == [is_edited] * 2
        assert ("apply" in " ".join(status["differences"])) is is_edited
        place.ask("apply --yes")
        until(lambda: place.lines("ran")[2:] == ["two"] * 2 * is_edited, "the restarts")
        place.ask("down")
