"""Which jobs a user's names and settings select."""

import pytest

from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.chosen_jobs import chosen_jobs

JOBS = {
    "t-0": {"lr": "1e-6", "seed": "1"},
    "t-1": {"lr": "1e-6", "seed": "2"},
    "t-2": {"lr": "0.1", "seed": "1"},
    "u-0": {"lr": "0.000001"},
    "best-0": {},
}


@pytest.mark.parametrize(
    ("words", "chosen"),
    [
        ("t-1 best", "t-1 best-0"),
        ("lr=1e-06", "t-0 t-1 u-0"),
        ("t lr=1e-6", "t-0 t-1"),
        ("lr=1e-6 seed=2.0", "t-1"),
        ("lr=1e-6 lr=.1 seed=1", "t-0 t-2"),
    ],
)
def test_names_add_jobs_and_each_setting_narrows_them(words, chosen):
    assert chosen_jobs(words.split(), JOBS) == chosen.split()


@pytest.mark.parametrize(
    ("value", "other"),
    [("1_28", "12_8"), (str(2**60), str(2**60 + 1)), ("1e999", "2e999"), ("nan", ""), ("a=b", "a")],
)
def test_a_value_matches_itself_but_not_another_that_only_parses_alike(value, other):
    assert chosen_jobs([f"x={value}"], {"t-0": {"x": value}, "t-1": {"x": other}}) == ["t-0"]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("", "no job was specified"),
        ("t-0 t-9", "there is no job 't-9'; available job groups: t, u, best"),
        ("LR=1", "the settings are: lr, seed"),
        ("seed=3", "available values: 1, 2"),
        ("t-0 t-2 lr=1e-6", "t-2 matches none of the jobs"),
    ],
)
def test_a_word_that_selects_no_job_is_refused(words, error):
    with pytest.raises(ShapeError, match=error):
        chosen_jobs(words.split(), JOBS)


def test_equal_numbers_that_a_group_spells_differently_must_be_written_exactly():
    jobs = {"t-0": {"py": "3.1"}, "t-1": {"py": "3.10"}}

    assert chosen_jobs(["py=3.1"], jobs) == ["t-0"]
    assert chosen_jobs(["py=3.10"], jobs) == ["t-1"]
    with pytest.raises(ShapeError, match=r"use one of: 3\.1, 3\.10"):
        chosen_jobs(["py=3.100"], jobs)
