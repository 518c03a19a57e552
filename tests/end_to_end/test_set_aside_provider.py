"""The user repairs a provider that a sweep has set aside, and lets it back in."""

from pathlib import Path

import pytest

from tests.kits.waiting import until

pytestmark = pytest.mark.process

SWEEP = """
name = 'job'
providers.a = {{ kind = 'process', env.STEP = 'touch {here}/disk/result' }}
providers.b = {{ kind = 'process', env.STEP = 'sleep 600' }}

[groups.t]
count = 5
restart = 'never'
provider = [{{ name = 'a', parallel = 1 }}, {{ name = 'b', parallel = 1 }}]
command = 'sh -c "$STEP"'
"""


def test_hosts_resume_takes_the_name_of_a_provider_that_was_set_aside(user):
    Path("cluster.toml").write_text(SWEEP.format(here=Path.cwd()))
    user("up -d")
    until(lambda: "set aside" in user("status"))
    Path("disk").mkdir()

    assert "a is in use" in user("hosts resume a")

    until(Path("disk/result").exists)
    user("down")
