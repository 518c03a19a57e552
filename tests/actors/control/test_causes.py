"""Errors have one cause if they differ only in details of their tasks."""

import pytest

from cluster_reconciler.actors.control.api.causes import cause_key


@pytest.mark.parametrize(
    ("error", "one", "other"),
    [
        ("urllib.error.HTTPError: HTTP Error {}", 403, 503),
        ("curl: (22) The requested URL returned error: {}", 404, 500),
        ("HTTP/1.1 {}", 401, 429),
        ("ApiError(status_code={})", 401, 429),
        ("OSError: [Errno {}] cannot write", 5, 28),
        ("CUDA error {} at step 3", 700, 719),
        ("exited with code {}: stopped", 1, 2),
        ("FileNotFoundError: '/data/{}'", "train.bin", "vocab.json"),
    ],
)
def test_errors_with_different_codes_or_files_have_two_causes(error, one, other):
    # Even if the difference is a setting of the task.
    words = [str(value) if isinstance(value, int) else "" for value in (one, other)]

    assert cause_key(error.format(one), words[0]) != cause_key(error.format(other), words[1])


@pytest.mark.parametrize(
    ("error", "one", "other"),
    [
        ("HTTP Error 503 at step {}", 403, 1200),
        ("loss is {}", "-1.5e-3", 20),
        ("validation error {} is too high", 0.53, 412.7),
        ("KeyError: {}", 403, 503),
        ("[rank{}]: RuntimeError", 0, 11),
        ("CUDA out of memory. Tried to allocate {}", "20.00 MiB", "2.00 GiB"),
        ("No such file: '/scratch/{}/model.pt'", "run-x/trial-1", "run-y/b/trial-2"),
        ("cannot lock /scratch/tmp{}", "ab_x8kqz", "zzyq_wpl"),
        ("cannot pickle <Model at 0x{}>", "7f3a9c", "7fe210"),
    ],
)
def test_errors_that_differ_in_a_number_or_folder_have_one_cause(error, one, other):
    assert cause_key(error.format(one)) == cause_key(error.format(other))


def test_a_tasks_own_name_and_settings_are_no_part_of_the_cause():
    one = cause_key("a-1 knows no optimizer adam", "a-1", "adam", "0.1")

    assert one == cause_key("b-2 knows no optimizer sgd", "b-2", "sgd", "1")
