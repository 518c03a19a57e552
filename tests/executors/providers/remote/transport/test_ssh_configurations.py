"""If `ssh HOST true` works we work, and if it refuses we refuse."""

import pytest

from tests.kits.ssh.configurations import CASES, verdicts

pytestmark = pytest.mark.server


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_login_succeeds_or_fails_like_openssh_for_each_ssh_config(lab, case):
    ssh_works, said = verdicts(lab, case)

    assert case.refusal in said and bool(said) == bool(case.refusal), said
    assert ssh_works == (not said or case.is_stricter)
