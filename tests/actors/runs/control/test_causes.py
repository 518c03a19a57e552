"""Errors have one cause if they differ only in details of their tasks."""

import pytest

from cluster_reconciler.actors.runs.control.api.causes import cause_key
from cluster_reconciler.executors.node.reasons import QUOTED_MAX, shorten_middle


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
        ("No such file: '{}/config.json'", "/models/llama", "/data/tokenizer"),
        ("No such file: '{}'", "/data/imagenet/", "/checkpoints/"),
        ("KeyError: '{}'", "fc1", "fc2"),
        ("KeyError: 'layers.{}.weight'", "1", "4"),
        ("unsupported dtype {}", "float16", "float64"),
        ("no kernel image for {}", "sm_70", "sm_120"),
        ("unknown model {}", "resnet-18", "resnet-50"),
        ("unknown size {}", "7b", "13b"),
        ("An error occurred ({}) when calling HeadObject", 403, 503),
        ("curl: error: {}", 7, 28),
        ("exitcode  : {} (pid: 77)", -9, -11),
        ("Command failed: returncode={}", 1, 137),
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
        ("no answer from {} after 30s", "10.0.0.7:29500", "10.0.1.12:29501"),
        ("no answer after {}", "950ms", "1.2s"),
        ("request {} failed", *(f"{d * 8}-{d * 4}-{d * 4}-{d * 4}-{d * 12}" for d in "1b")),
        ("cannot lock /scratch/tmp{}", "ab_x8kqz", "zzyq_wpl"),
        ("cannot pickle <Model at 0x{}>", "7f3a9c", "7fe210"),
    ],
)
def test_errors_that_differ_in_a_number_have_one_cause(error, one, other):
    assert cause_key(error.format(one)) == cause_key(error.format(other))


def test_a_tasks_own_name_folder_and_settings_are_no_part_of_the_cause():
    one = cause_key("/runs/a-1/a-1.yaml has no optimizer adam", "a-1", "adam", "0.1")

    assert one == cause_key("/runs/b-2/b-2.yaml has no optimizer sgd", "b-2", "sgd", "1")


def key_of_cut(line, hint=""):
    assert len(line) > QUOTED_MAX
    return cause_key(f"exited with code 1: {shorten_middle(line, QUOTED_MAX)}{hint}")


@pytest.mark.parametrize("hint", ["", "; line 2 failed: `python train.py`"])
@pytest.mark.parametrize(
    "line",
    [
        (
            "RuntimeError: CUDA out of memory. Tried to allocate {0} MiB (GPU 0; 15.90 GiB total "
            "capacity; 14.73 GiB already allocated; {0}.45 MiB free; 15.04 GiB reserved in total by "
            "PyTorch)"
        ),
        (
            "RuntimeError: [Rank {0}] Watchdog caught collective operation timeout: WorkNCCL(SeqNum="
            "{0}, NumelOut={0}, Timeout(ms)=600000) ran for 600012 milliseconds before timing out."
        ),
    ],
)
def test_the_length_of_a_number_in_a_cut_line_is_no_part_of_the_cause(line, hint):
    assert len({key_of_cut(line.format(9**power), hint) for power in range(7)}) == 1


def test_a_cut_line_without_numbers_counts_up_to_the_cut():
    line = "OSError: " + "no such file " * 5 + "/{}/" + "folder/" * 8 + "config.json"

    assert key_of_cut(line.format("models")) != key_of_cut(line.format("data"))
