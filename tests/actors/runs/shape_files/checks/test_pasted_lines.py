"""Notices for the lines of a launch script that go wrong in `command`."""

import json

import pytest

from tests.kits.cli.shape_file_kit import read

ID, DEVICES = "SLURM_ARRAY_TASK_ID", "CUDA_VISIBLE_DEVICES"
PROVIDERS = {
    "one": {"kind": "ssh", "hosts": ["a"]},
    "many": {"kind": "ssh", "hosts": ["a", "b", "c", "d"]},
    "single-slot": {"kind": "ssh", "hosts": ["a"], "slots": 1},
    "docker": {"image": "a"},
    "kubernetes": {"image": "a"},
    "vast": {"image": "a", "max_price": 1},
}


def notices(command, **keys):
    """Return the notices about the command of a job, which has four tasks by default."""
    size = {} if "matrix" in keys else {"count": 4}
    group = {"restart": "never", "command": command, **size, **keys}
    loading = read(json.dumps({"providers": PROVIDERS, "groups": {"w": group}}), "json")
    assert loading.loaded, loading.faults
    found = [one for one in loading.cautions if one.path == "groups.w.command"]
    assert all(one.is_notice for one in found)
    return [one.text for one in found]


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        (f"x ${ID}", {}),
        (f"x ${ID}", {"count": 1}),
        (f"x ${ID}", {"provider": "slurm"}),
        (f'x "runs/${{{ID}}}" ${ID}-1', {}),
        (f"x $(( ({ID} - 1) / 3 ))", {}),
        (f"x --fold $(({ID} % 5))", {}),
        (f"x ${{rates[{ID}]}}", {"shell": "bash"}),
        (f'x "$(sed -n "${{{ID}}}p" list)"', {}),
        (f'. venv/bin/activate && x --note "it\'s" ${ID}', {}),
        ("sh", {"args": ["-c", f"x ${ID}"]}),
        (f"x ${{{ID}:-0}}", {}),
    ],
)
def test_a_command_that_needs_the_index_of_a_slurm_array_is_told_of_ours(command, keys):
    [notice] = notices(command, **keys)

    assert f"${ID} is not set" in notice and "write $CLUSTER_RECONCILER_INDEX" in notice


def test_each_variable_of_a_slurm_array_gets_its_own_remedy():
    count, job = notices("x $SLURM_ARRAY_TASK_COUNT $SLURM_ARRAY_JOB_ID")

    assert count.endswith("write $CLUSTER_RECONCILER_COUNT") and job.endswith("set it in env")


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        (f"x ${{{ID}:-0}}", {"count": 1}),
        (f"{ID}=${{{ID}:-0}}; x ${ID}", {"count": 1}),
        (f'if [ -n "${ID}" ]; then x ${ID}; else x; fi', {"count": 1}),
        (f"x $a ${{{ID}:-0}}", {"matrix": {"a": [1, 2]}}),
        (f"x ${{{ID}:-$CLUSTER_RECONCILER_INDEX}}", {}),
        ("x ${SLURM_ARRAY_JOB_ID:-local}", {}),
        (f"x ${ID}", {"env": {ID: "1"}}),
        (f"x ${ID}", {"matrix": {ID: [1, 2]}}),
        (f"export {ID}=$((CLUSTER_RECONCILER_INDEX + 1)); x ${ID}", {}),
        (f"for {ID} in 1 2; do x ${ID} || exit; done", {}),
        (f"x '${ID}' \\${ID} \"\\${ID}\" # ${ID}", {}),
        (f"x $((1 + 2)) {ID} $MY_{ID}", {}),
        (f"sbatch --array=0-3 --wrap 'x ${ID}'", {}),
        (f"cat >job.sh <<'END'\nx ${ID}\nEND", {}),
    ],
)
def test_a_command_that_has_or_does_not_need_the_arrays_variable_gets_no_notice(command, keys):
    assert notices(command, **keys) == []


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        (f"{DEVICES}=0 x", {}),
        (f"{DEVICES}=0 x", {"provider": "one"}),
        (f"{DEVICES}=0,1 x", {"gpu": "A100:2"}),
        (f"export {DEVICES}=1; x", {}),
        (f'cd a && A="b c" \\\n {DEVICES}="0" x', {}),
        (f"env {DEVICES}='2' x", {}),
        (f"bash -c '{DEVICES}=0 x'", {}),
    ],
)
def test_nodes_that_share_a_host_and_name_their_gpus_get_a_notice(command, keys):
    [notice] = notices(command, **{"gpu": 1, **keys})

    assert "so all nodes on a host use the same ones" in notice


def test_a_batch_job_that_picks_its_gpu_gets_a_notice_because_not_every_site_hides_the_others():
    [notice] = notices(f"{DEVICES}=0 x", gpu=1, provider="slurm")

    assert "overrides the GPUs that the scheduler assigns" in notice


@pytest.mark.parametrize("provider", ["docker", "kubernetes"])
def test_a_node_that_sees_only_its_own_gpus_gets_a_notice_only_for_a_number_beyond_them(provider):
    [notice] = notices(f"export {DEVICES}=1; x", gpu=1, provider=provider)

    assert "selects GPU 1, but gpu gives each node only 1" in notice
    assert notices(f"{DEVICES}=0 x", gpu=1, provider=provider) == []
    assert notices(f"{DEVICES}=0,1 x", gpu=2, provider=provider) == []


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        (f"{DEVICES}=0 x", {"gpu": ""}),
        (f"{DEVICES}=0 x", {"count": 1}),
        (f"{DEVICES}=0,1 x", {"count": 1, "gpu": 2}),
        (f"{DEVICES}=0 x", {"parallel": 1}),
        (f"{DEVICES}=0 x", {"provider": "many"}),
        (f"{DEVICES}=0 x", {"provider": "single-slot"}),
        (f"{DEVICES}=0 x", {"provider": "vast"}),
        (f"{DEVICES}=0 x", {"env": {DEVICES: "0"}}),
        (f"{DEVICES}=${DEVICES} x", {}),
        (f"{DEVICES}=${{{DEVICES}:-0}} x", {}),
        (f'{DEVICES}= prepare && {DEVICES}=-1 check && {DEVICES}="" x', {}),
        (f'x "{DEVICES}=0" {DEVICES}=0 # {DEVICES}=0', {}),
        (f"MY_{DEVICES}=0 x", {}),
    ],
)
def test_a_command_that_takes_no_other_nodes_gpu_gets_no_notice(command, keys):
    assert notices(command, **{"gpu": 1, **keys}) == []


def test_a_list_of_providers_gets_the_notice_only_for_those_that_it_concerns():
    [notice] = notices(f"{DEVICES}=0 x", gpu=1, provider=["process", "docker"])

    assert "process" in notice and "docker" not in notice
