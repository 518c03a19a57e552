"""`apply` renews a service's inputs on its machine, and never overwrites the service's changes."""

from pathlib import Path

import pytest

from tests.kits.control.real_providers import provider

__all__ = ["provider"]

pytestmark = [
    pytest.mark.process,
    pytest.mark.server,
    pytest.mark.parametrize("provider", ["ssh", "docker"], indirect=True),
]

SHAPE = """
[groups.api]
setup = "cat data/* >loaded"
command = "echo up; exec sleep 300"
before_stop = "[ ! -e tune ] || echo tuned >data/model"
ready.output = "up"
inputs.data = "data"
"""


@pytest.fixture(autouse=True)
def api(user, provider):
    Path("data").mkdir()
    Path("data/model").write_text("old\n")
    Path("data/notes").write_text("notes\n")
    Path("cluster.toml").write_text(SHAPE + provider)
    user("up -d")
    yield
    user("down")


def test_apply_renews_the_inputs_until_the_service_has_changed_one(user):
    user("exec api-0 -- sh -c 'echo own >db'")
    Path("data/model").write_text("new\n")
    Path("data/notes").unlink()

    user("apply --yes")

    assert user("exec api-0 -- cat loaded db") == "new\nown\n"

    user("exec api-0 -- sh -c 'echo tuned >data/model'")
    Path("data/model").write_text("newer\n")

    assert "data/model" in user("apply --yes", code=2)
    assert user("exec api-0 -- cat loaded data/model") == "new\ntuned\n"


def test_a_file_that_the_service_saves_as_it_stops_stays_on_its_machine(user):
    user("exec api-0 -- touch tune")
    Path("data/model").write_text("new\n")

    user("apply --yes", code=4)

    assert "the service has changed data/model on its machine" in user("status")
    user("cp api-0:data/model saved")
    assert Path("saved").read_text() == "tuned\n"
    user("restart --new-machine api")
    assert user("exec api-0 -- cat loaded") == "new\nnotes\n"
