"""Run the long proofs one after another; a failure does not stop the others.

    python -m tests.proofs                         # all of them: some hours
    python -m tests.proofs search simulation       # these alone
    python -m tests.proofs --quick                 # what a build has time for: about two minutes
    python -m tests.proofs --list

A long run draws a fresh seed and prints it. `--quick` has a fixed seed and no time limits, so it
checks the same cases on every machine.

The output of a proof is shown when it fails. The exit code is 1 when one failed. Each proof has a
command of its own with more options; `--list` names it.
"""

import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time

from msgspec import Struct

from tests.kits.seeds import DEFAULT_SEED, seed_variables
from tests.proofs.command_line import parser_of


class Proof(Struct, frozen=True):
    """What it does, and the modules that it runs, a line each.

    N stands for the number of workers, and SEED for the seed.
    """

    what: str
    runs: str
    quick: str = ""
    """What `--quick` runs instead; empty: nothing."""


PROOFS = {
    "marked": Proof("the tests that are too long for the suite", "pytest -q -m proof"),
    "properties": Proof(
        "the property tests and replays of the suite, with a fresh seed",
        """pytest -q -m hypothesis
        pytest -q tests/actors/trace
        pytest -q -m slow tests/proofs/test_state_machine.py tests/actors/trace""",
    ),
    "dispatch": Proof(
        "every fault at every point where an effect is dispatched",
        "tests.proofs.dispatch_points --workers N",
        """tests.proofs.dispatch_points --scenario one-node
        tests.proofs.dispatch_points --scenario scale-down
        tests.proofs.dispatch_points --scenario ambiguous-start-adopted""",
    ),
    "search": Proof(
        "every state that one node and two nodes can reach",
        """tests.proofs.search one
        tests.proofs.search two --faults 2 --in-flight 1
        tests.proofs.search two --faults 2 --in-flight 2""",
        """tests.proofs.search one --faults 3
        tests.proofs.search two --faults 1 --in-flight 1
        tests.proofs.search two --faults 1 --in-flight 2""",
    ),
    "simulation": Proof(
        "random lives of small clusters, from fixed seeds and from new ones",
        """tests.proofs.simulation --seeds 100000 --seconds 600 --workers N
        tests.proofs.simulation --seeds 100000 --seconds 600 --first SEED --workers N
        tests.proofs.simulation --seeds 100 --nodes 20 --workers N""",
        "tests.proofs.simulation --seeds 120",
    ),
    "takeover": Proof(
        "the reconciler is killed between any two steps, and started again",
        """tests.proofs.simulation --kills --seeds 100000 --seconds 600 --first SEED --workers N
        tests.proofs.search one --kills 1 --faults 3""",
        """tests.proofs.simulation --kills --seeds 40
        tests.proofs.search one --kills 1 --faults 2""",
    ),
    "jobs": Proof(
        "jobs, gangs and same-machine services, with kills of the reconciler",
        """tests.proofs.simulation --jobs --kills --seeds 10000 --first SEED --workers N
        tests.proofs.simulation --jobs --kills --mode safety --seeds 3000 --first SEED --workers N
        tests.proofs.search job --kills 1 --faults 1
        tests.proofs.search service --kills 1 --faults 1""",
        """tests.proofs.simulation --jobs --kills --seeds 80
        tests.proofs.search job --faults 1
        tests.proofs.search service --kills 1 --faults 1""",
    ),
    "pools": Proof(
        "the same with tasks that take turns on reused machines",
        """tests.proofs.simulation --pools --kills --seeds 5000 --first SEED --workers N
        tests.proofs.simulation --pools --budget --kills --seeds 2000 --first SEED --workers N
        tests.proofs.search pool --kills 1 --faults 0
        tests.proofs.search spare --kills 1 --faults 0
        tests.proofs.search pools --faults 0
        tests.proofs.search pool --faults 1
        tests.proofs.search spare --faults 1""",
        """tests.proofs.simulation --pools --kills --seeds 24
        tests.proofs.search spare --kills 1 --faults 0""",
    ),
    "budget": Proof(
        "the same on rented machines: per_hour, total and the estimate hold",
        "tests.proofs.simulation --budget --kills --seeds 5000 --first SEED --workers N",
        "tests.proofs.simulation --budget --kills --seeds 60",
    ),
    "nights": Proof(
        "the same with a reconciler that is away for hours, stopped machines and checkpoints",
        """tests.proofs.simulation --nights --kills --seeds 10000 --first SEED --workers N
        tests.proofs.simulation.nights.passes --first SEED""",
    ),
    "lists": Proof(
        "jobs that list free, queueing, paid and broken providers, with kills, budgets and edits",
        "tests.proofs.simulation --lists --seeds 2000 --first SEED --workers N",
    ),
    "lasting-lists": Proof(
        "services and jobs with reuse that list providers, with losses, kills, budgets and edits",
        """tests.proofs.simulation --lists --services --seeds 2000 --first SEED --workers N
        tests.proofs.simulation --lists --pools --seeds 2000 --first SEED --workers N""",
    ),
    "updates": Proof(
        "rolling updates of services that meet crashes, removals, takeovers and tight budgets",
        """tests.proofs.simulation --updates --seeds 2000 --first SEED --workers N
        tests.proofs.simulation --updates --adverse --seeds 2000 --first SEED --workers N""",
    ),
    "days": Proof(
        "a user's days of edits, starts, kills and moves, with real local jobs",
        "tests.proofs.days --first SEED",
    ),
    "moved-results": Proof(
        "all subcommands find the same results while outputs folders are moved",
        "tests.proofs.moved_results --first SEED --workers N",
    ),
    "long-life": Proof("24 virtual hours with 500 failing nodes", "tests.proofs.long_life"),
    "tick": Proof(
        "the safety tick finds plans that are out of date",
        "tests.proofs.unwatched_lives",
        "tests.proofs.unwatched_lives",
    ),
    "mutation": Proof(
        "small changes to the product, each of which a test must notice",
        """tests.proofs.mutation --set decider --workers N
        tests.proofs.mutation --set checks --workers N
        tests.proofs.mutation --set planning --workers N
        tests.proofs.mutation --set executors --workers N""",
    ),
    "planted": Proof("which proof notices which planted fault", "tests.proofs.planted_faults"),
    "survivors": Proof("no process of a node outlives `up`", "tests.proofs.survivors --seed SEED"),
    "ssh": Proof("many SSH hosts, a partition and a power cut", "tests.proofs.ssh_hosts"),
    "ssh-logins": Proof("our verdict on a login is that of ssh", "tests.proofs.ssh_configurations"),
    "warm-start": Proof("from an edit to output on a warm machine", "tests.proofs.warm_start"),
    "controller-speed": Proof("status through a controller", "tests.proofs.controller_speed"),
    "ssh-takeover": Proof("a takeover of 500 SSH nodes, and of 50", "tests.proofs.ssh_takeover"),
    "serving": Proof("failed requests behind the example's proxy", "tests.proofs.serving"),
    "update-costs": Proof("an update of 100 replicas, and of one", "tests.proofs.update_costs"),
    "gpus": Proof("two runs compete for four GPUs, with kills", "tests.proofs.gpus --seed SEED"),
    "kills": Proof(
        "real nodes outlast 200 kills of their reconciler", "tests.proofs.real_kills --seed SEED"
    ),
    "real-jobs": Proof(
        "a real training and a real sweep outlast kills",
        """tests.proofs.real_jobs training
        tests.proofs.real_jobs sweep --seed SEED""",
    ),
    "recipes": Proof(
        "Trainer, accelerate, Lightning, Hydra, Optuna and uv, as the guide has them",
        """tests.proofs.recipes --mistakes
        tests.proofs.bayesian_search
        tests.proofs.pruning_settings
        tests.proofs.lightning_sweep""",
    ),
    "hydra-launcher": Proof(
        "Hydra's whitelist holds, and a sweep of 0.5.0 resumes", "tests.proofs.hydra_launcher"
    ),
    "call-releases": Proof(
        "calls that 0.5.0 or 0.6.0 ran rightly are right, and an upgrade keeps them",
        "tests.proofs.call_releases --workers N",
    ),
    "schedulers": Proof(
        "kills of the reconciler on Slurm and Kubernetes, and what nodes cost there",
        """tests.proofs.scheduler_kills slurm --seed SEED
        tests.proofs.scheduler_kills kubernetes --seed SEED
        tests.proofs.scheduler_costs slurm
        tests.proofs.slurm_jobs
        tests.proofs.scheduler_costs kubernetes""",
    ),
    "outages": Proof(
        "a sweep without retries meets outages and kills, on SSH hosts and Kubernetes",
        """tests.proofs.outage_sweep ssh --seed SEED
        tests.proofs.outage_sweep ssh --never --seed SEED
        tests.proofs.outage_sweep kubernetes --seed SEED
        tests.proofs.outage_sweep kubernetes --never --seed SEED
        tests.proofs.outage_sweep kubernetes --reuse --seed SEED""",
    ),
    "provider-calls": Proof(
        "a healthy run calls its provider no more often than 0.10.0", "tests.proofs.provider_calls"
    ),
    "slurm-nights": Proof(
        "Slurm runs the reconciler while nobody is logged in",
        """tests.proofs.slurm_nights sweep
        tests.proofs.slurm_nights one-job
        tests.proofs.slurm_nights training
        tests.proofs.slurm_nights watched
        tests.proofs.slurm_nights sheet
        tests.proofs.slurm_nights kills --seed SEED""",
    ),
    "ray": Proof("a Ray job is right although a worker is killed", "tests.proofs.ray_example"),
    "bench": Proof(
        "the reconciler's own overhead, and the same work in Ray and Dask",
        """tests.proofs.bench
        tests.proofs.bench --only local
        tests.proofs.bench --only ray dask""",
    ),
    "dashboard": Proof("how soon the page is usable with 10 000 nodes", "tests.proofs.dashboard"),
    "timeline-costs": Proof("a timeline, in turns with `replay`", "tests.proofs.timeline_costs"),
    "results-costs": Proof(
        "what `results --all` and an idle resume cost", "tests.proofs.results_costs"
    ),
    "finder-costs": Proof(
        "`results` and `plan --stale` in a large project, in turns with 0.10.0",
        "tests.proofs.finder_costs",
    ),
    "default-costs": Proof(
        "trivial tasks and `plan --stale`, beside 0.11.0",
        "tests.proofs.default_costs",
    ),
    "prune-costs": Proof("what `prune` saves and costs", "tests.proofs.prune_costs"),
    "live-costs": Proof("what the summaries of running jobs cost", "tests.proofs.live_costs"),
    "job-costs": Proof("what gangs and the plans of jobs cost", "tests.proofs.job_costs"),
    "call-costs": Proof("calls of functions, in turns with submitit", "tests.proofs.call_costs"),
    "actor-costs": Proof("what an `ask` of `ClusterActor` costs", "tests.proofs.actor_costs"),
    "message-costs": Proof("what a message costs the driver", "tests.proofs.message_costs"),
    "query-costs": Proof("what a look at a large sweep costs", "tests.proofs.query_costs"),
    "replaced-rows": Proof(
        "what a task costs a host after many replaced rows", "tests.proofs.replaced_rows"
    ),
    "release-costs": Proof(
        "planning, converging and `status`, in turns with 0.7.0", "tests.proofs.release_costs"
    ),
    "local-costs": Proof(
        "local nodes and tasks, in turns with supervisord, GNU parallel and Snakemake",
        "tests.proofs.local_costs",
    ),
    "folder-costs": Proof(
        "a task for each file, and shards, in turns with Snakemake and GNU parallel",
        "tests.proofs.folder_costs",
    ),
    "install-costs": Proof(
        "what `install` adds to a task, in turns with uv", "tests.proofs.install_costs"
    ),
    "sheet-costs": Proof(
        "a sample sheet with files in its rows, in turns with Snakemake", "tests.proofs.sheet_costs"
    ),
    "transfer-speed": Proof("trees over SSH, compared with rsync", "tests.proofs.transfer_speed"),
    "edit-loop": Proof(
        "editing and running, compared with rsync and ssh", "tests.proofs.edit_loop"
    ),
    "gpu-waits": Proof(
        "how long a GPU waits for files, compared with ssh and rsync", "tests.proofs.gpu_waits"
    ),
    "many-files": Proof(
        "`validate` and `up` with 20 000 files, in turns with 0.9.0", "tests.proofs.many_files"
    ),
    "transfer-breaks": Proof(
        "cuts of the link and kills of the reconciler during transfers",
        "tests.proofs.transfer_breaks --seed SEED",
    ),
    "checkpoints": Proof(
        "copies of checkpoints that are being written", "tests.proofs.checkpoints --seed SEED"
    ),
    "night-costs": Proof("what lost machines and finished jobs cost", "tests.proofs.night_costs"),
    "grid": Proof("grids on reused machines, with faults", "tests.proofs.grid --seed SEED"),
    "vast": Proof(
        "the rate limits and the estimate hold at the stand-in for Vast.ai",
        """tests.proofs.vast rates
        tests.proofs.vast kills --seed SEED""",
    ),
    "bad-market": Proof("a real training on a market with faults", "tests.proofs.bad_market"),
    "list-costs": Proof("what a list of providers costs", "tests.proofs.provider_list_costs"),
    "worker-costs": Proof(
        "what workers cost with a tight budget or a broken provider", "tests.proofs.worker_costs"
    ),
    "mass-loss": Proof(
        "how soon a service replaces all its machines, compared with one", "tests.proofs.mass_loss"
    ),
    "list-sweep": Proof("a real sweep on four providers", "tests.proofs.provider_list_sweep"),
    "nodes": Proof("real nodes on this machine, and what must not grow", "tests.proofs.checks all"),
}


def run(command, output, seed):
    """The exit code. On Ctrl-C the proof gets it too, and is waited for."""
    words = [sys.executable, "-m", *command.split()]
    process = subprocess.Popen(
        words,
        env=os.environ | seed_variables(seed),
        stdout=output,
        stderr=output,
        start_new_session=True,
    )
    try:
        return process.wait()
    except KeyboardInterrupt:
        os.killpg(process.pid, signal.SIGINT)
        process.wait()
        raise


def passes(name, commands, seed):
    """Run one proof's commands and print a line about it, with the output of what failed."""
    begun, failures = time.monotonic(), []
    print(f"{name:11} {PROOFS[name].what} ... ", end="", flush=True)
    for command in commands:
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            if code := run(command, output, seed):
                output.seek(0)
                failures.append(f"{output.read()}\npython -m {command}: exit code {code}\n")
    print(f"{'FAILED' if failures else 'passed'}, {time.monotonic() - begun:.0f} s", flush=True)
    print("".join(failures), end="", flush=True)
    return not failures


def main(arguments=None):
    parser = parser_of("", __doc__)
    parser.add_argument("names", nargs="*", metavar="PROOF", help=", ".join(PROOFS))
    parser.add_argument("--quick", action="store_true", help="short forms, about two minutes")
    parser.add_argument("--workers", type=int, default=1, help="processes at once")
    parser.add_argument("--list", action="store_true", help="print the proofs and their commands")
    parser.add_argument("--seed", type=int, help="repeat the run that printed this seed")
    asked = parser.parse_args(arguments)
    if unknown := set(asked.names) - set(PROOFS):
        parser.error(f"no such proof: {', '.join(sorted(unknown))}; there are {', '.join(PROOFS)}")
    seed = asked.seed
    if seed is None:
        seed = DEFAULT_SEED if asked.quick else secrets.randbits(32)
    chosen = {}
    for name in asked.names or PROOFS:
        text = PROOFS[name].quick if asked.quick else PROOFS[name].runs
        if text:
            lines = text.replace("N", str(asked.workers)).replace("SEED", str(seed)).splitlines()
            chosen[name] = [line.strip() for line in lines]
        elif asked.names:
            parser.error(f"{name} has no quick form")
    if asked.list:
        for name, commands in chosen.items():
            print(f"{name:11} {PROOFS[name].what}")
            print("".join(f"{'':12}python -m {command}\n" for command in commands), end="")
        return 0
    print(f"to repeat this run: --seed {seed}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        results = [passes(name, commands, seed) for name, commands in chosen.items()]
    except KeyboardInterrupt:
        print("interrupted")
        return 130
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
