"""A start that gets no machine leaves the earlier results as they were."""

import pytest

from tests.kits.control.customer import shop

__all__ = ["shop"]


@pytest.mark.process
def test_a_refused_start_hides_no_success_and_resume_repeats_none(
    user, shop, tmp_path, monkeypatch
):
    # given
    shop.write('restart = "never"\noutputs = ["model"]\ncommand = "touch model"', count=1)
    user("up")

    # when
    shop.knobs(quota=0)
    user("up", 2)

    # then
    assert "succeeded" in user("results")
    assert "the quota is used up" in user("status")
    with monkeypatch.context() as colleague:
        colleague.setenv("XDG_STATE_HOME", str(tmp_path / "other-state"))
        assert "1 of 1 job succeeded" in user("status")
    user("up --resume")
    assert shop.orders == 1
