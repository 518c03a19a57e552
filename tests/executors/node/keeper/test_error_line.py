"""Which line of a failed command's output is shown as the cause.

The trailers are shortened from wandb 0.17 and 0.32, MLflow 3, Hydra 1.3 and torchrun 2.13.
"""

import pytest

from cluster_reconciler.executors.node.keeper.error_line import OutputTail, find_error_line

ERROR = "ValueError: bad shape"
HYDRA = "    full_key: x\n    object_type=dict\n\nSet the environment variable HYDRA_FULL_ERROR=1."
WANDB = (
    "wandb: \nwandb: Run summary:\n" + "wandb:  val/0 error 2\n" * 300 + "wandb: Find logs at: x"
)
COLOURED_WANDB = "\x1b[1;34mwandb\x1b[0m: Find logs at: \x1b[1;35mwandb/offline-run/logs\x1b[0m"
MLFLOW = "🏃 View run shy-ox at: http://localhost/1\n🧪 View experiment at: http://localhost/0"
STEPS = "\n".join(f"step {number}" for number in range(150))


def traceback(error=ERROR, prefix=""):
    lines = "Traceback (most recent call last):", '  File "t.py", line 1, in f', "    f()", error
    return "\n".join(prefix + line for line in lines)


def torchrun(code):
    api = "0105 18:09:21.870000 5187 torch/distributed/elastic/multiprocessing/api.py:1028]"
    return f"""W{api} Sending process 5280 closing signal SIGTERM
E{api} failed (exitcode: {code}) local_rank: 1 (pid: 5281) of binary: python
{traceback("torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ")}
============================================================
t.py FAILED
Failures:
[1]:
  rank      : 0 (local_rank: 0)
  traceback : Signal 15 (SIGTERM) received by PID 5280
Root Cause (first observed failure):
[0]:
  rank      : 1 (local_rank: 1)
  exitcode  : {code} (pid: 5281)
  traceback : To enable traceback see: https://pytorch.org/docs/stable/elastic/errors.html
============================================================"""


def cause_of(*printed):
    """Each argument is a text for stderr, a text for stdout in a list, or a pause in seconds."""
    out, err, now = OutputTail(), OutputTail(), 100.0
    for one in printed:
        now += one if isinstance(one, int) else 0.001
        if isinstance(one, str):
            err.add(now, one)
        elif isinstance(one, list):
            out.add(now, *one)
    return find_error_line(out, err, "train")


REMARKS = {
    "wandb": [WANDB],
    "a slow upload": [600, WANDB, "wandb: Synced 5 files", [COLOURED_WANDB], [MLFLOW]],
    "a failed upload": [5, "wandb: ERROR Error while calling W&B API"],
    "mlflow": ["2027/01/05 18:09:12 WARNING mlflow.utils: Failed to flush"],
    "another tracker": [20, "tracker: syncing\n" * 40],
    "hydra": [HYDRA, WANDB],
    "a note": ["-" * 20, "Internal frames of this exception are hidden."],
    "srun": [2, "srun: error: gpu1: task 0: Exited with exit code 1"],
    "make": ["make: *** [Makefile:2: train] Error 1"],
    "accelerate": [traceback("subprocess.CalledProcessError: Command '['/bin/python', 't.py']'")],
    "a destructor": ["Exception ignored in: <function __del__>", traceback("OSError: closed")],
    "a thread": ["Exception in thread ChkStopThr:", traceback("BrokenPipeError: [Errno 32]")],
    "torchrun": [30, torchrun(1)],
}


@pytest.mark.parametrize("later", REMARKS.values(), ids=REMARKS)
def test_the_cause_is_the_exception_and_not_what_follows_from_it(later):
    assert cause_of(traceback("KeyError: 'earlier'"), [STEPS], traceback(), *later) == ERROR


def test_an_exception_is_found_on_stdout_too():
    assert cause_of([traceback()], [WANDB], [MLFLOW], ["tracker: done"]) == ERROR


@pytest.mark.parametrize("error", ["Diverged: at 5", "KeyboardInterrupt", "gym.error.NotFound: a"])
def test_an_exception_may_have_any_name(error):
    assert cause_of(traceback(error), "tracker: done") == error


@pytest.mark.parametrize(
    "link",
    [
        "During handling of the above exception, another exception occurred:",
        "The above exception was the direct cause of the following exception:",
    ],
)
def test_the_last_of_chained_exceptions_is_the_cause(link):
    assert cause_of(traceback("KeyError: 'a'"), f"\n{link}\n", traceback(), WANDB) == ERROR


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("ValueError: \nlr is too high\nsee the manual", "ValueError: lr is too high"),
        ("OSError: in Net:\n\tMissing key: a\n\tOther key: b", "OSError: in Net: Missing key: a"),
        ("OSError: bad file\nlr is invalid\nsee the manual", "OSError: bad file lr is invalid"),
        ("RuntimeError: CUDA error: x\nKernel errors may be late.", "RuntimeError: CUDA error: x"),
    ],
)
def test_a_message_of_several_lines_keeps_its_exception(message, shown):
    assert cause_of(traceback(message), WANDB) == shown


def test_the_cause_under_torchrun_is_that_of_the_rank_that_failed_first():
    follower = traceback("RuntimeError: Connection closed by peer", "[rank0]: ")

    assert cause_of(traceback(ERROR, "[rank1]: "), follower, torchrun(1)) == f"[rank1]: {ERROR}"
    assert cause_of(follower, torchrun(-9)).startswith("rank 1 failed (exitcode: -9)")
    assert cause_of("t.py: error: no --lr", torchrun(2)) == "t.py: error: no --lr"


@pytest.mark.parametrize(
    "later",
    [
        ["sh: 1: plot: not found"],
        ["error: no data"],
        ["Killed"],
        [5, "could not read the data"],
        [STEPS, "no data"],
        [[STEPS], "no data"],
        [3600, "no data"],
        [3600, ["no data"]],
    ],
)
def test_a_handled_exception_is_not_the_cause_of_a_later_failure(later):
    last = later[-1]

    assert cause_of(traceback(), *later, WANDB) == (last if isinstance(last, str) else last[0])


def test_a_command_without_an_error_line_is_described():
    assert cause_of() == "`train` printed nothing"
    assert cause_of("-----") == "it printed no error message"
    assert cause_of("wandb: Please log in") == "wandb: Please log in"
