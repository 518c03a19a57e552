"""A notice for a gang whose launcher would not join its members."""

import json
import re
import tomllib

import pytest

from tests.kits.cli.shape_file_kit import read
from tests.kits.documents import HERE

JOINED = "--num_machines $WORLD_SIZE --machine_rank $RANK --main_process_ip $MASTER_ADDR"
PORT = "--main_process_port $MASTER_PORT"
ALL = f"--multi_gpu --num_processes $WORLD_SIZE {JOINED} {PORT}"


def notices(command, **keys):
    group = {"restart": "never", "together": True, "count": 2, "command": command, **keys}
    loading = read(json.dumps({"groups": {"w": group}}), "json")
    assert loading.loaded and all(one.is_notice for one in loading.cautions)
    return [one.text for one in loading.cautions]


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("accelerate launch x.py --lr $LR --cpu", f"`{ALL}`"),
        (
            "cd a && .venv/bin/accelerate launch --num_processes $N x.py",
            f"`--multi_gpu {JOINED} {PORT}`",
        ),
        ("python -m accelerate.commands.launch --num_machines=1 x.py", f"`{ALL}`"),
        (f"accelerate launch {ALL.replace('$RANK', '0')} x.py", "`--machine_rank $RANK`"),
        (f"accelerate launch --num_processes 2 {JOINED} {PORT} x.py", "`--multi_gpu` (see"),
        ("torchrun --nproc-per-node 2 \\\n --standalone x.py", "remove --standalone,"),
        ("uv run torchrun --standalone --nnodes=1 x.py", "remove --standalone and --nnodes,"),
        ("bash -lc 'torchrun --nnodes 2 --node_rank 0 x.py'", "remove --node-rank,"),
    ],
)
def test_validation_suggests_a_fix_when_a_training_launcher_is_not_set_up_for_multiple_nodes(
    command, remedy
):
    [notice] = notices(command)

    assert remedy in notice
    assert notices(command, count=1) == notices(command, together=False) == []


def test_the_warning_about_hugging_face_accelerate_suggests_the_same_flags_as_the_example_file():
    recipe = tomllib.loads((HERE / "examples/recipes/accelerate/cluster.toml").read_text())

    [notice] = notices("accelerate", args=["launch", "x.py"])

    command = f"accelerate launch {re.search('`(.*?)`', notice)[1]} train.py"
    assert command == recipe["groups"]["rank"]["command"] and notices(command) == []


@pytest.mark.parametrize(
    "command",
    [
        "torchrun x.py",
        "torchrun --nproc-per-node gpu -m train --standalone --nnodes 1",
        "torchrun --nnodes $WORLD_SIZE --node-rank=$RANK x.py",
        "torchrun --rdzv-backend c10d --rdzv-endpoint $MASTER_ADDR --node-rank 0 x.py",
        "torchrun x.py && torchrun --standalone score.py",
        "torchrun x.py # or accelerate launch x.py",
        f"accelerate launch --multi_gpu --num_processes $((8 * WORLD_SIZE)) {JOINED} x.py",
        "accelerate launch --multi-gpu --num-machines=2 --machine-rank=$RANK --main-process-ip=$IP x.py",
        f"accelerate launch --use_fsdp {JOINED} x.py",
        "accelerate launch --config_file gang.yaml x.py",
        "accelerate launch --config-file=gang.yaml x.py",
        "accelerate launch --cpu x.py",
        "accelerate launch --multi_gpu $OPTIONS x.py",
        "LOCAL_RANK=0 accelerate launch x.py",
        "python x.py --note 'accelerate launch'",
    ],
)
def test_validation_does_not_warn_about_a_distributed_training_command_unless_it_is_clearly_wrong(
    command,
):
    assert notices(command) == []
