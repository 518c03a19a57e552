"""A command, variable or setting that would give a wrong result is a hazard; a correct one is not."""

import json
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.shape_files.faults import Hazard
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from tests.kits.hazards import hazards_of

PROVIDERS = {
    "lab": {"kind": "ssh", "hosts": ["a"]},
    "docker": {"image": "a"},
}
LR = {"lr": [1, 2]}
GANG = {"count": 2, "together": True}
MADE_UP_KEY = "hf_" + "MadeUP0" * 5


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EPOCHS", "7351")


def write(command, **keys):
    group = {"restart": "never", "command": command, **keys}
    Path("cluster.json").write_text(json.dumps({"providers": PROVIDERS, "groups": {"w": group}}))
    return "cluster.json"


def hazards(command, **keys):
    return hazards_of(write(command, **keys))


def names(command, **keys):
    return [name for name, _ in hazards(command, **keys)]


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("train --epochs $EPOCHS", {}),
        ('train "--epochs=${EPOCHS}"', {}),
        ("train $((EPOCHS * 2))", {}),
        ("EPOCHS=$EPOCHS train", {}),
        ("EPOCHS=$EPOCHS/2 train", {}),
        ("sh -c 'train $EPOCHS'", {}),
        ("sh", {"args": ["-c", "train $EPOCHS"]}),
        ("train", {"setup": "prepare $EPOCHS"}),
        ("train $EPOCHS", {"inherit_env": False, "shell": "bash"}),
        ("train $EPOCHS", {"provider": ["lab", "process"]}),
    ],
)
def test_a_variable_that_only_the_users_shell_has_is_refused_with_the_line_for_env(command, keys):
    [(name, text)] = hazards(command, **keys)

    assert name == "wrong-value" and 'add EPOCHS = "plain-env:EPOCHS" to the group' in text
    assert "7351" not in text
    assert hazards(command, **keys, env={"EPOCHS": "plain-env:EPOCHS"}) == []


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("train ${EPOCHS:-3} ${EPOCHS:+--long} ${EPOCHS:?}", {}),
        ('if [ -n "$EPOCHS" ]; then train $EPOCHS; fi', {}),
        ("EPOCHS=src:$EPOCHS train", {}),
        ('export EPOCHS="${EPOCHS}:src"; train $EPOCHS', {}),
        ('env EPOCHS="$EPOCHS -g" train', {}),
        ("EPOCHS=3; train $EPOCHS", {}),
        ("for EPOCHS in 1 2; do train $EPOCHS; done", {}),
        (". ./settings; train $EPOCHS", {}),
        ("export $(cat settings); train $EPOCHS", {}),
        ("train $EPOCHS", {"setup": "export EPOCHS=3"}),
        ("train $EPOCHS", {"shell": "bash -l"}),
        ("bash -lc 'train $EPOCHS'", {}),
        ("train '$EPOCHS' \\$EPOCHS # $EPOCHS", {}),
        ("train", {"args": ["$EPOCHS"]}),
        ("train $EPOCHS", {"inherit_env": True}),
        ("train $EPOCHS", {"env_file": "settings"}),
        ("train $EPOCHS", {"matrix": {"EPOCHS": [1, 2]}}),
        ("train $EPOCHS", {"provider": "lab"}),
        ("train $HOME $PATH $PWD $HOSTNAME $NOWHERE_SET", {}),
        ("train $RANK", GANG),
    ],
)
def test_a_variable_that_the_node_has_or_does_not_need_is_accepted(command, keys, monkeypatch):
    Path("settings").write_text("EPOCHS=3\n")
    for name in "PWD", "HOSTNAME", "RANK":
        monkeypatch.setenv(name, "1")

    assert hazards(command, **keys) == []


def test_the_line_for_a_missing_secret_passes_it_on_as_a_secret(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", MADE_UP_KEY)

    [(_, text)] = hazards("fetch $HF_TOKEN")

    assert '"env:HF_TOKEN"' in text


@pytest.mark.parametrize("name", ["HF_TOKEN", "OPENAI_API_KEY"])
def test_an_unexpanded_secret_in_env_is_refused_with_the_reference_for_secrets(name, monkeypatch):
    monkeypatch.setenv(name, MADE_UP_KEY)

    [(_, text)] = hazards("train", env={name: f"${name}"})

    assert text.endswith(f'write "env:{name}"')


@pytest.mark.parametrize(
    ("name", "value"), [("HF_TOKEN", MADE_UP_KEY), ("A", MADE_UP_KEY), ("DB_PASSWORD", "made-up")]
)
def test_a_secret_passed_on_unmasked_is_refused_without_showing_it(name, value, monkeypatch):
    monkeypatch.setenv(name, value)

    [(hazard, text)] = hazards("train", env={name: f"plain-env:{name}"})

    assert hazard == "exposed-secret" and text.endswith(f'"env:{name}"') and value not in text
    assert hazards("train", env={name: f"env:{name}"}) == []


def test_a_secret_given_to_run_with_e_is_refused_with_the_option_for_secrets(monkeypatch, capsys):
    monkeypatch.setenv("HF_TOKEN", MADE_UP_KEY)

    code = main(["run", "-e", "HF_TOKEN", "--", "true"])

    assert code != 0 and "--secret HF_TOKEN" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "value"),
    [("PAD_TOKEN", "<pad>"), ("HF_TOKEN", ""), ("COMMIT", "9e107d9d372bb6826bd81d3542a419d6")],
)
def test_an_unmasked_setting_that_only_resembles_a_secret_is_accepted(name, value, monkeypatch):
    monkeypatch.setenv(name, value)

    assert hazards("train", env={name: f"plain-env:{name}"}) == []


@pytest.mark.parametrize(
    "command", ["bash sub/job.sh", "cd sub && ./job.sh", "sh -c 'bash -eo pipefail sub/job.sh'"]
)
def test_a_script_that_needs_a_variable_of_the_users_shell_is_refused(command):
    Path("sub").mkdir()
    Path("sub/job.sh").write_text("#!/bin/sh\n# It's short.\ntrain --epochs $EPOCHS\n")

    [(name, text)] = hazards(command, copy=".")

    assert name == "wrong-value" and text.startswith("$EPOCHS in sub/job.sh ")
    assert hazards(command, copy=".", env={"EPOCHS": "3"}) == []


@pytest.mark.parametrize(
    ("command", "first_line"),
    [
        ("EPOCHS=3 bash job.sh", ""),
        ("env EPOCHS=3 bash job.sh", ""),
        ("bash -l job.sh", ""),
        ("./job.sh", "#!/bin/bash -l"),
        ("bash job.sh", "EPOCHS=$1"),
        ("bash job.sh", ": ${EPOCHS:=3}"),
        ("bash job.sh", "source settings"),
        ("ssh lab bash job.sh", ""),
        ("cat job.sh", ""),
    ],
)
def test_a_script_that_gets_its_variable_or_does_not_run_here_is_accepted(command, first_line):
    Path("job.sh").write_text(f"{first_line}\ntrain --epochs $EPOCHS\n")

    assert hazards(command, copy=".") == []


@pytest.mark.parametrize(
    "activation",
    [
        ". .venv/bin/activate",
        'source "$(conda info --base)/etc/profile.d/conda.sh"; conda activate lab',
        'eval "$(conda shell.bash hook)"; conda activate lab',
    ],
)
def test_activating_an_environment_sets_only_the_variables_of_environments(activation, monkeypatch):
    for name in "VIRTUAL_ENV", "CONDA_PREFIX", "CUDA_HOME":
        monkeypatch.setenv(name, "/lab")

    assert names(f"{activation}; train $EPOCHS") == ["wrong-value"]
    assert names(f"{activation}; train $VIRTUAL_ENV $CONDA_PREFIX $CUDA_HOME $PATH") == []


@pytest.mark.parametrize("command", ["train $epoch", "train $epochs $lr $epoch"])
def test_the_refusal_of_a_misspelt_variable_first_suggests_the_nearest_one(command):
    [(_, text)] = hazards(command, matrix={**LR, "epochs": [1, 2]})

    assert "$epochs" in text.split("; ")[1]


@pytest.mark.parametrize(("variables", "count"), [({"STEPS"}, 1), (set(), 0)])
def test_a_file_loaded_for_another_shell_is_judged_by_that_shells_variables(variables, count):
    loading = load(write("train $EPOCHS $STEPS"), shell_variables=frozenset(variables))

    found = [each.text for each in loading.cautions if isinstance(each, Hazard)]
    assert [text.startswith("$STEPS ") for text in found] == [True] * count


@pytest.mark.parametrize("value", ["0.0371", "3e-4", "7351", "-1"])
def test_a_short_number_given_as_a_secret_is_refused_without_showing_it(value, monkeypatch):
    monkeypatch.setenv("LR", value)

    [(name, text)] = hazards("train", env={"MAX_TOKENS": "env:LR"})

    assert name == "wrong-value" and text.endswith('"plain-env:LR"') and value not in text
    assert hazards("train", env={"LR": "plain-env:LR"}) == []


@pytest.mark.parametrize(
    ("name", "value"),
    [("DB_PASSWORD", "1234"), ("CARD_PIN", "1234"), ("ACCOUNT", "123456789012"), ("A", "word")],
)
def test_a_secret_that_is_named_as_one_or_is_no_short_number_is_accepted(name, value, monkeypatch):
    monkeypatch.setenv(name, value)

    assert hazards("train", env={name: f"env:{name}"}) == []


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        (("train", {"args": ["$lr"]}), ("sh", {"args": ["-c", "./train_$lr.sh"]})),
        (("train $lr", {"args": ["runs/$lr"]}), ("train lr=$lr", {"args": ["dir=runs/${lr}"]})),
        (("train $LR", {}), ("for LR in 1 2; do train $LR; done", {})),
        (("train ${LR:-1}", {}), ("LR=$lr; train $LR", {})),
        (("train '$lr'", {}), ('train "$lr"', {})),
        (("train $lr $rate", {}), ("train $lr $rate", {"shell": "bash -l"})),
        (("train $lr_best", {}), ('train $lr; if [ -n "$more" ]; then test $more; fi', {})),
        (("train $lr $SLURM_ARRAY_TASK_ID", {}), ("train $lr --tag a$SLURM_ARRAY_JOB_ID", {})),
    ],
)
def test_a_command_that_would_miss_a_value_is_refused_and_a_similar_one_is_not(wrong, right):
    assert names(wrong[0], matrix=LR, **wrong[1]) == ["wrong-value"]
    assert names(right[0], matrix=LR, **right[1]) == []


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ({"env": {"DATA": "~/data"}}, {"env": {"HF_HOME": "~/hf", "DATA": "literal:~/data"}}),
        ({"args": ["--data", "~/data"]}, {"args": ["-c", "~/train.sh"]}),
        ({"env": {"DATA": "$HOME/data"}}, {"before_stop": "~/save.sh"}),
        ({"env": {"OUT": "$SCRATCH/out"}}, {"env": {"LDFLAGS": "-rpath $ORIGIN"}}),
        ({"env": {"OUT": "runs/${NAME}"}}, {"env": {"OUT": "runs/${model.name}"}}),
        ({"env": {"DATA_URI": "file:rows.csv"}}, {"env": {"DB_URL": "file:address"}}),
    ],
)
def test_a_value_that_would_not_arrive_as_meant_is_refused_and_a_similar_one_is_not(wrong, right):
    Path("rows.csv").write_text("a,b\n1,2\n")
    Path("address").write_text("host=db dbname=app\n")

    assert names("sh", **wrong) == ["wrong-value"]
    assert names("sh", **right) == []


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        ("$CLUSTER_RECONCILER_INDEX", "begin the command with `export A_URL="),
        ("${DATA}", 'write "plain-env:DATA"'),
        ("file:cluster.json", 'put "literal:" before it'),
    ],
)
def test_a_refused_value_of_env_gets_the_correction_that_suits_it(value, remedy):
    [(_, text)] = hazards("train", env={"A_URL": value})

    assert remedy in text


def test_a_variable_in_env_is_accepted_if_the_command_expands_it_again():
    env = {"STEP": "train $SCRATCH"}

    assert (names("$STEP", env=env), names('eval "$STEP"', env=env)) == (["wrong-value"], [])


OPTIONS = "import os, util\nparser.add_argument('--batch-size')\nif 'RANK' in os.environ: pass\n"


@pytest.mark.parametrize(
    ("command", "matrix"),
    [
        ("python train.py", LR),
        ("mkdir -p out && python -m train --lr $lr 2>&1 | tee log", {**LR, "decay": [0, 1]}),
        ("sh job.sh", LR),
        ("cd src && python main.py", LR),
        ("A=1 uv run torchrun --nproc-per-node 2 train.py", LR),
        ("python train.py", {"BATCH_SIZE": [1, 2]}),
        ("python train.py $lr", [{"lr": 1, "decay": 0}, {"lr": 2, "decay": 1}]),
        ("python train.py", {"model": ["small", "large"], "seed": [1, 2]}),
    ],
)
def test_a_setting_that_no_script_of_the_command_reads_is_refused(command, matrix):
    Path("train.py").write_text(f"{OPTIONS}os.environ.get('HOME')")
    Path("util.py").write_text("import json")
    Path("src").mkdir()
    Path("src/main.py").write_text("import json")
    Path("job.sh").write_text("#!/bin/sh\nset -e\n# Train.\npython train.py \\\n  --lr 0.1\n")

    [(name, text)] = hazards(command, matrix=matrix, copy=".")

    assert name == "ignored-setting" and "add arguments" in text and "$seed" not in text


@pytest.mark.parametrize(
    ("command", "matrix", "util"),
    [
        ("python train.py", {"seed": [1, 2], "repeat": [1, 2], "run_id": [1, 2]}, ""),
        ("python train.py", LR, "rate = os.environ['lr']"),
        ("sh job.sh", LR, "rate = os.getenv('lr')"),
        ("python train.py", LR, "settings = dict(os.environ)"),
        ("python train.py", LR, "def setting(name): return os.environ.get(name)"),
        ("python train.py", LR, "class Settings(BaseSettings): lr: float"),
        ("python train.py", LR, "import hydra"),
        ("python train.py", LR, "exec(open('configure.py').read())"),
        ("python train.py", {"VLLM_USE_V1": [0, 1]}, ""),
        ("python train.py $lr", [{"lr": 1, "name": "slow"}, {"lr": 2, "name": "fast"}], ""),
        ('sh "$SCRIPT"', LR, ""),
        ("python /on/the/node.py", LR, ""),
        ("installed", LR, ""),
        ("make train", LR, ""),
        ("python -m invoke train", LR, ""),
        ("installed train.py", LR, ""),
        ("python train.py --seed 0 && installed", {"seed": [1, 2]}, ""),
        ("python train.py --seed 0", {"seed": [1, 2]}, "offset = os.environ['seed']"),
        ("python train.py --seed 1$CLUSTER_RECONCILER_INDEX", {"seed": [1, 2]}, ""),
        ("python train.py && installed", LR, ""),
    ],
)
def test_a_setting_that_may_be_read_or_only_counts_repeats_is_accepted(command, matrix, util):
    Path("train.py").write_text(OPTIONS)
    Path("util.py").write_text(util)
    Path("job.sh").write_text("python train.py\n")

    assert hazards(command, matrix=matrix, copy=".") == []


@pytest.mark.parametrize("command", ["python train.py --seed 1", "installed --seed=1 | tee log"])
def test_a_constant_for_the_option_that_the_matrix_varies_is_refused(command):
    Path("train.py").write_text(OPTIONS)

    [(name, text)] = hazards(command, matrix={"seed": [1, 2]}, copy=".")

    assert name == "ignored-setting" and text.endswith('write --seed "$seed"')
    assert hazards(command, matrix={"repeat": [1, 2]}, copy=".") == []


def test_another_hazard_of_the_command_does_not_hide_an_unused_setting():
    Path("train.py").write_text(OPTIONS)

    found = names("python train.py '$tag'", matrix={**LR, "tag": [1]}, copy=".")

    assert found == ["wrong-value", "ignored-setting"]


@pytest.mark.parametrize(("after", "count"), [([], 2), (["a"], 0)])
def test_two_groups_that_pick_the_same_gpu_are_refused_unless_one_waits(after, count):
    group = {"restart": "never", "gpu": 1, "command": "CUDA_VISIBLE_DEVICES=0 train"}
    groups = {"a": group, "b": {**group, "after": after}}
    Path("cluster.json").write_text(json.dumps({"groups": groups}))

    assert [name for name, _ in hazards_of("cluster.json")] == ["shared-resource"] * count


JOINED = "--num_machines $WORLD_SIZE --machine_rank $RANK --main_process_ip $MASTER_ADDR"


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        (("torchrun --standalone x.py", {}), ("torchrun x.py", {})),
        (
            ("train; torchrun --standalone x.py", {}),
            ("train; if [ $RANK = 0 ]; then torchrun --standalone x.py; fi", {}),
        ),
        (("deepspeed x.py", {}), ("torchrun --nproc-per-node gpu x.py --with deepspeed", {})),
        (("cd . && A=1 deepspeed --num_gpus 2 x.py", {}), ("deepspeed --hostfile h x.py", {})),
        (("sh -c 'deepspeed --num_nodes=1 x.py'", {}), ("deepspeed $OPTIONS x.py", {})),
        (("accelerate launch x.py", {}), (f"accelerate launch --multi_gpu {JOINED} x.py", {})),
        (
            (f"accelerate launch {JOINED} x.py", {"gpu": 1}),
            (f"accelerate launch {JOINED} x.py", {"gpu": 4}),
        ),
        (
            ("srun python x.py", {"provider": "slurm", "copy": "."}),
            ("srun python joins.py", {"provider": "slurm", "copy": "."}),
        ),
    ],
)
def test_a_gang_whose_members_would_train_alone_is_refused_and_a_similar_one_is_not(wrong, right):
    Path("x.py").write_text("Trainer().fit(model)")
    Path("joins.py").write_text("torch.distributed.init_process_group()")

    assert names(wrong[0], **GANG, **wrong[1]) == ["ignored-setting"]
    assert names(right[0], **GANG, **right[1]) == []


@pytest.mark.parametrize("folder", ["copy", "workdir"])
@pytest.mark.parametrize(
    ("kind", "extra"),
    [("FSDP", []), ("'NO'", ["--multi_gpu"]), ("DEEPSPEED", ["--deepspeed_multinode_launcher"])],
)
def test_a_gang_with_accelerates_config_for_one_machine_is_refused_until_corrected(
    folder, kind, extra
):
    Path("one.yaml").write_text(f"distributed_type: {kind}\nnum_machines: 1\n")
    Path("many.yaml").write_text(f"distributed_type: {kind}\nnum_machines: 16\n")
    keys = {**GANG, folder: "."}

    [(name, text)] = hazards("accelerate launch --config_file one.yaml x.py", **keys)

    options = text.split("`")[1]
    assert name == "ignored-setting" and JOINED in options
    assert [word for word in options.split() if "multi" in word] == extra
    assert hazards(f"accelerate launch --config_file one.yaml {options} x.py", **keys) == []
    assert hazards("accelerate launch --config_file many.yaml x.py", **keys) == []


@pytest.mark.parametrize("is_in_script", [False, True])
@pytest.mark.parametrize(
    ("code", "is_refused"),
    [
        ("seed=7\ntrain $seed", True),
        ("# Fix the seed.\ncd . && export seed='7'; train $seed", True),
        ("seed=${seed:-7}; train $seed", False),
        ('seed="$1"; train $seed', False),
        ("seed=$((seed+1)); train $seed", False),
        ("train $seed; seed=7; train $seed", False),
        ("prepare \\\n seed=7; train $seed", False),
        ("seed=7 prepare; train $seed", False),
        ("if [ -e quick ]; then\nseed=7\nfi\ntrain $seed", False),
        ("[ -e quick ] && seed=7; train $seed", False),
    ],
)
def test_a_setting_is_refused_if_a_constant_always_overwrites_it(code, is_refused, is_in_script):
    Path("job.sh").write_text(code)

    found = names("sh job.sh" if is_in_script else code, matrix={"seed": [1, 2]}, copy=".")

    assert found == ["ignored-setting"] * is_refused


def test_a_scripts_default_for_a_setting_that_it_gets_as_an_argument_is_accepted():
    Path("job.sh").write_text("seed=7\n. ./options.sh\ntrain $seed")

    assert names("sh job.sh --seed $seed", matrix={"seed": [1, 2]}, copy=".") == []


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        ('echo "size: $size"; train', False),
        ("train && echo ${size}", False),
        ("echo $size; train $size", True),
        ("echo $size > settings; train", True),
        ("echo $size | train", True),
        ("train $(echo $size)", True),
        ('echo "$(train $size)"', True),
        ("{ echo $size; } > settings; train", True),
    ],
)
def test_an_unset_variable_that_is_only_printed_gets_a_notice(command, is_refused):
    [finding] = (each for each in load(write(command)).cautions if "$size" in each.text)

    assert isinstance(finding, Hazard) == is_refused


def test_text_that_runs_into_an_assigned_variable_is_corrected_with_braces():
    [(_, text)] = hazards("set_name=a; n=1; train $set_name_$n")

    assert text.endswith("write ${set_name}_")


@pytest.mark.parametrize("rest", ["\nreport", " --report" * 30])
def test_a_long_command_is_not_repeated_in_the_correction(rest):
    [(_, text)] = hazards(f"train $size{rest}")

    assert "report" not in text


def test_gpus_that_are_picked_through_a_variable_are_refused_unless_it_is_computed():
    def picking(value):
        return names(f"g={value}; export CUDA_VISIBLE_DEVICES=$g; train", count=2, gpu=1)

    assert (picking("0"), picking("$(pick)")) == (["shared-resource"], [])


@pytest.mark.parametrize("keys", [{}, {"shell": "bash"}])
def test_an_activation_beside_requirements_gets_only_the_advice_to_remove_it(keys):
    Path("requirements.txt").write_text("numpy")
    file = write("conda activate lab; train", requirements="requirements.txt", **keys)

    [finding] = (each for each in load(file).cautions if "activate" in each.text)

    assert finding.name == "wrong-software"


def test_chdir_for_sbatch_is_refused_unless_the_command_gets_its_folder_otherwise():
    keys = {"provider": "slurm", "sbatch": "--chdir=/work"}

    assert names("train", **keys) == ["ignored-setting"]
    assert names("train", **keys, workdir="/work") == names("cd /work && train", **keys) == []


def test_a_budget_below_a_plug_ins_header_is_refused_and_one_at_the_top_is_not():
    table, budget = "[providers.mine]\nkind = 'mine:Provider'\n", "budget = { total = 5 }\n"
    Path("wrong.toml").write_text(f"{table}{budget}[groups.w]\nprovider = 'mine'")
    Path("right.toml").write_text(f"{budget}{table}[groups.w]\nprovider = 'mine'")

    assert [name for name, _ in hazards_of("wrong.toml")] == ["ignored-setting"]
    assert hazards_of("right.toml") == []


@pytest.mark.parametrize(
    ("provider", "wrong", "harmless"),
    [
        ("process", ("0", 1), ("0,1,2,3,4,5,6,7", 8)),
        ("slurm", ("3", 1), ("0,1", 2)),
        ("docker", ("1", 1), ("0,1,2,3", 2)),
    ],
)
def test_a_command_that_picks_gpus_is_refused_unless_its_choice_is_harmless(
    provider, wrong, harmless
):
    def picking(devices, gpu):
        return names(f"CUDA_VISIBLE_DEVICES={devices} train", count=4, gpu=gpu, provider=provider)

    assert (picking(*wrong), picking(*harmless)) == (["shared-resource"], [])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("x", MADE_UP_KEY),
        ("api_key", "made-up"),
        ("db", "postgres://me:made-up@db/app"),
        ("token", "0made1Up2key3For4This5Test"),
        ("url", "https://example.org/0made1Up2key3For4This5Tests"),
    ],
)
def test_a_secret_among_the_values_of_a_matrix_is_refused_without_showing_it(
    name, value, monkeypatch
):
    monkeypatch.setenv("MINE", "0made1Up2key3For4This5Tests")

    [(hazard, text)] = hazards(f"train ${name}", matrix={name: [value]}, env={"A": "env:MINE"})

    assert hazard == "exposed-secret" and value not in text


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("max_tokens", 4096),
        ("tokenizer", "gpt2"),
        ("tokens", "10B"),
        ("start_token", "<s>"),
        ("s3_key", "data/train.csv"),
        ("model", "hf-internal-testing/tiny-random-bert"),
        ("md5", "9e107d9d372bb6826bd81d3542a419d6"),
        ("data", "mnist-small"),
    ],
)
def test_a_matrix_value_that_only_resembles_a_secret_is_accepted(name, value, monkeypatch):
    monkeypatch.setenv("PROJECT", "mnist")

    assert hazards(f"train ${name}", matrix={name: [value]}, env={"A": "env:PROJECT"}) == []


@pytest.mark.parametrize(
    "command",
    [
        "a & b & wait",
        "for n in 1 2; do train $n & done; wait; merge",
        "case $1 in fast) n=1 ;; *) n=9 ;; esac; a $n & b $n & wait",
        "a & b & wait; python eval.py --split test --top 5",
        'a & b & wait; if [ "$1" = all ]; then merge; fi',
        "# The worst case is in the last shard.\na &\nb &\nwait",
        "case $1 in --wait) n=1 ;; esac; a $n & b $n & wait",
        'a & b & wait; if [ "$1" -eq 0 ]; then merge; fi',
        "a & b & wait; ls -lt out",
        "a & b & wait; n=$(ls out | wc -l); python eval.py --split test --count $n",
        'a & b & wait; files=(out/*); if [ "$1" = all ]; then merge "${files[@]}"; fi',
        "for s in 1 2 3; do a $s & n=$((n+1)); if [ $n -ge 2 ]; then wait; n=0; fi; done; wait",
        "# Start both, then wait.\ntest -d data\na &\nb &\nwait",
        "a &\nb &\nwait # Its $? is 0.",
        'a & echo "started $!"; b & wait',
        "a & ids+=($!); b & ids+=($!); wait",
    ],
)
def test_a_job_that_awaits_its_programs_with_a_bare_wait_is_refused(command):
    assert names(command) == ["hidden-failure"]
    assert names(command, restart="always") == []


@pytest.mark.parametrize(
    "command",
    [
        "a & p=$!; b & wait $!; wait $p",
        "a & p=$!; b & q=$!; train; kill $p $q; wait $p $q",
        'a & ids+=($!); for p in "${ids[@]}"; do wait "$p" 2>log; done',
        "(a || touch failed) & (b || touch failed) & wait; test ! -e failed",
        "(a && touch a.ok) & (b && touch b.ok) & wait; test -f a.ok; [ -f b.ok ]",
        "a & ids+=($!); b & ids+=($!); wait ${ids[0]}; wait ${ids[1]}",
        "a & b & wait -n; wait -n; wait",
        "a & b & for p in $(jobs -p); do wait $p; done; wait",
        "serve & train; kill $(jobs -p); sleep 1; wait",
        "case $1 in one) a ;; all) a & b & wait ;; esac",
        'case "$(uname -s)" in Darwin) a ;; *) a & b & wait ;; esac',
        "a & b & wait; test -d a/final && test -d b/final",
        'a & b & wait; [ "$(ls *.ok | wc -l)" = 2 ]',
        'a & b & wait; n=$(ls *.ok | wc -l); if [ "$n" -ne 2 ]; then exit 1; fi',
        'a & b & wait; n="$(grep -c done log)"; [ "$n" = 2 ] || exit 1',
        "a & b & wait; made=(*.ok); [[ ${#made[@]} -eq 2 ]]",
        "a & b & wait; made=(*.ok); if (( ${#made[@]} < 2 )); then exit 1; fi",
        'a & b & wait; n=$(ls *.ok | wc -l); if [ "$1" -ne "$n" ]; then exit 1; fi',
        "a & b & wait; n=0; for f in *.ok; do n=$((n+1)); done; [ $n -eq 2 ]",
        "a & b & wait; bad=0; if ! grep -q done a.log; then bad=1; fi; [ $bad -eq 0 ]",
        "a & b & wait; for i in 1 2; do code=`cat $i.code`; [ $code -eq 0 ]; done",
        'run() { "$@"; if (( $? )); then touch failed; fi; }; run a & run b & wait; ! ls failed',
        'a & p=$!; b & wait "$p"; wait $!; wait',
        "tensorboard & disown $!; train; wait",
        "serve & p=$!; train; kill $p; report; wait",
        "serve & train; pkill serve; wait",
        "serve & train; kill %1; report; wait",
        "set +e; a & b & wait",
        "a && b\nc",
        "sh -c 'a | tee log'",
    ],
)
def test_a_job_that_may_handle_its_own_failures_is_accepted(command):
    Path("job.sh").write_text(f"#!/bin/bash\n# Not a & b & wait.\n{command}\n")

    assert hazards(command) == hazards("bash job.sh", copy=".") == []


@pytest.mark.parametrize("command", ["bash -eo pipefail sub/job.sh", "cd sub && ./job.sh"])
@pytest.mark.parametrize("wait", ["wait", "wait $p $q"])
def test_a_job_whose_script_hides_a_failure_behind_wait_is_refused(command, wait):
    Path("sub").mkdir()
    saves = ("p=$!", "q=$!") if "$" in wait else ("", "")
    body = "#!/bin/bash\n# It's short.\ntrain 1 &\n{}\ntrain 2 &\n{}\n".format(*saves)
    Path("sub/job.sh").write_text(f"{body}{wait}\n")

    [(name, text)] = hazards(command, copy=".")

    assert name == "hidden-failure" and text.startswith("in sub/job.sh, ")
    assert hazards(command, copy=".", restart="always") == []
    assert hazards("cat sub/job.sh", copy=".") == []


@pytest.mark.parametrize("value", ["env:MINE", "file:key", MADE_UP_KEY])
def test_a_secret_in_a_variable_that_no_shell_can_set_is_refused(value, monkeypatch):
    monkeypatch.setenv("MINE", MADE_UP_KEY)
    Path("key").write_text(MADE_UP_KEY)

    [(hazard, text)] = hazards("serve", provider="docker", env={"db.password": value})

    assert hazard == "exposed-secret" and "`ps`" in text and MADE_UP_KEY not in text
    assert hazards("serve", provider="docker", env={"DB_PASSWORD": value}) == []


@pytest.mark.parametrize("value", ["single-node", "plain-env:EPOCHS", "literal:env:prod"])
def test_a_setting_in_a_variable_that_no_shell_can_set_is_accepted(value):
    assert hazards("serve", provider="docker", env={"discovery.type": value}) == []


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        (f"train --token={MADE_UP_KEY}", {}),
        (f"HF_TOKEN='{MADE_UP_KEY}' train", {}),
        ("train", {"args": ["--token", MADE_UP_KEY]}),
        ("train", {"setup": f"git clone https://me:{MADE_UP_KEY}@example.org/a.git"}),
    ],
)
def test_a_token_on_a_command_line_is_refused_without_showing_it(command, keys):
    [(hazard, text)] = hazards(command, **keys)

    assert hazard == "exposed-secret" and "`ps`" in text and MADE_UP_KEY not in text


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("python hf_train_text_classifier.py", {}),
        ("train --model hf_DistilBertForSequenceClassification", {}),
        ("train --cache hf_cache_9f86d081884c7d659a2feaa0c55ad015", {}),
        ("train --db postgres://me:made-up@localhost/app", {}),
        ("train --password made-up", {}),
        ("train", {"env": {"HF_TOKEN": MADE_UP_KEY}}),
    ],
)
def test_a_doubtful_secret_or_one_outside_the_command_line_is_no_hazard(command, keys):
    assert hazards(command, **keys) == []
