"""Random lives of small clusters, each drawn from a seed, in two modes; or one life again.

It prints totals and, of each failure, a smaller life that fails in the same way, with the command
that replays it. The exit code is 1 when a life failed, or when a kind of fault was never seen in
many lives.
"""

import argparse
import multiprocessing
import secrets
import signal
import sys
import time
from collections import Counter
from functools import partial
from hashlib import blake2b

from loguru import logger
from msgspec.structs import replace

from tests.kits.driver.planning_counts import Compared
from tests.proofs.command_line import parser_of
from tests.proofs.simulation.acts import ACTS
from tests.proofs.simulation.budget import LAWS, Rented, draw_rented
from tests.proofs.simulation.faults import every_kind
from tests.proofs.simulation.jobs import pools
from tests.proofs.simulation.jobs import world as jobs_world
from tests.proofs.simulation.jobs.schedule import KINDS, Scenario, draw_jobs
from tests.proofs.simulation.kills import KILL, with_kills
from tests.proofs.simulation.lasting import pool_laws, service_laws
from tests.proofs.simulation.lasting.schedule import Reusing, Service, draw_reusing, draw_service
from tests.proofs.simulation.lists import laws as list_laws
from tests.proofs.simulation.lists.schedule import Listed, draw_listed
from tests.proofs.simulation.nights.laws import SEEN
from tests.proofs.simulation.nights.schedule import Night, draw_night
from tests.proofs.simulation.running import Mode, run, shrink
from tests.proofs.simulation.schedule import draw
from tests.proofs.simulation.updates import laws as update_laws
from tests.proofs.simulation.updates.schedule import Adverse, Updated, draw_adverse, draw_updated

COMMAND = "python -m tests.proofs.simulation"
ENOUGH = 1_000
"""After so many lives in each mode every kind of fault must have been seen."""
FAILURES_SHOWN = 5


def main(arguments=None):
    asked = _parser().parse_args(arguments)
    if asked.lists and (asked.kills or asked.budget or asked.nights):
        _parser().error("--lists draws its own kills and budgets; add only --services or --pools")
    if asked.services and (asked.pools or not asked.lists):
        _parser().error("--services goes with --lists alone")
    asked.jobs |= asked.budget or asked.nights or asked.pools or asked.lists
    if asked.updates and (asked.jobs or asked.kills):
        _parser().error("--updates draws its own services, kills and budgets; use it alone")
    asked.jobs |= asked.updates
    if asked.pools and asked.nights:
        _parser().error("the machines of --nights take no turns; leave out --pools")
    logger.disable("cluster_reconciler")  # Thousands of scripted failures, each with a traceback.
    modes = [Mode(asked.mode)] if asked.mode else [Mode.LIVENESS] if asked.jobs else list(Mode)
    if asked.seed is not None:
        keep = None if asked.keep is None else set(asked.keep.split(","))
        live = partial(_live, asked, keep)
        return _report(asked, map(live, [(asked.seed, mode) for mode in modes]), keep)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    return _report(asked, _outcomes(asked, modes))


def _outcomes(asked, modes):
    first = secrets.randbelow(2**32) if asked.fresh else asked.first
    seeds = range(first, first + asked.seeds)
    print(f"seeds {first} to {seeds[-1]}, modes {', '.join(modes)}", flush=True)
    lives, live = ((seed, mode) for seed in seeds for mode in modes), partial(_live, asked, None)
    if asked.workers == 1:
        yield from map(live, lives)
        return
    with multiprocessing.get_context("spawn").Pool(asked.workers, _prepare) as pool:
        yield from pool.imap_unordered(live, lives, chunksize=4)


def _parser():
    def number(text):
        if not text.isdigit() or int(text) < 1:
            raise argparse.ArgumentTypeError(f"expected 1 or more, found {text}")
        return int(text)

    parser = parser_of(".simulation", __doc__)
    add = parser.add_argument
    add("--seeds", type=number, default=200, help="how many seeds (200)")
    add("--first", type=int, default=0, help="the first of them (0)")
    add("--fresh", action="store_true", help="begin at a random seed, and print it")
    add("--seconds", type=float, help="stop after so many seconds of real time")
    add("--nodes", type=number, help="lives of so many nodes; otherwise they are small")
    add("--kills", action="store_true", help="the reconciler is killed and started again")
    add("--jobs", action="store_true", help="groups with a lifecycle; by default in liveness mode")
    add("--budget", action="store_true", help="as --jobs, on rented machines under a budget")
    add("--nights", action="store_true", help="as --jobs, with long absences and checkpoints")
    add("--pools", action="store_true", help="as --jobs, --budget or --lists, with reuse")
    add("--lists", action="store_true", help="jobs list providers; with kills, budgets and edits")
    add("--services", action="store_true", help="with --lists: a service has the list")
    add("--updates", action="store_true", help="rolling updates that meet a second event")
    add("--adverse", action="store_true", help="with --updates: defaults, checks, few slots")
    add("--workers", type=number, default=1, help="processes (1)")
    add("--mode", choices=list(Mode), help="one mode only")
    add("--digest", action="store_true", help="and print one fingerprint of all traces")
    add("--plans-alone", action="store_true", help="check only each cycle's plan: faster")
    add("--seed", type=int, help="this one alone")
    add("--keep", help="with --seed: only these moves and faults, by name, between commas")
    return parser


def _prepare():
    """In a worker: Ctrl-C is handled by the parent."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    logger.disable("cluster_reconciler")


def _live(asked, keep, seed_and_mode):
    seed, mode = seed_and_mode
    options = {"moves": keep, "faults": keep, "plans_alone": asked.plans_alone}
    if not asked.jobs:
        life = draw(seed, asked.nodes)
    elif asked.updates:
        life = (draw_adverse if asked.adverse else draw_updated)(seed)
    elif asked.services:
        life = draw_service(seed)
    elif asked.lists and asked.pools:
        life = draw_reusing(seed)
    else:
        drawn = draw_rented if asked.budget else draw_night if asked.nights else draw_jobs
        if asked.lists:
            drawn = draw_listed
        life = pools.draw_pooled(seed, drawn) if asked.pools else drawn(seed)
        life = replace(life, traced=life.traced and not asked.digest)  # A cluster has one sink.
    return run(with_kills(life) if asked.kills else life, mode, digest=asked.digest, **options)


def _must_be_seen(asked):
    if asked.updates:
        return update_laws.SEEN + update_laws.SEEN_IF_ADVERSE * asked.adverse
    if asked.services:
        return service_laws.SEEN
    if asked.lists:
        return pool_laws.SEEN if asked.pools else list_laws.SEEN
    return LAWS * asked.budget + (*SEEN,) * asked.nights + pools.SEEN * asked.pools


def _report(asked, outcomes, keep=None):
    laws = _must_be_seen(asked)
    totals, begun, interrupted = Totals(jobs=asked.jobs, laws=laws), time.monotonic(), False
    try:
        for outcome in outcomes:
            totals.add(outcome)
            if outcome.failure is not None:
                print(f"FAILED, more at the end: {replay_command(outcome, keep, asked.nodes)}")
                print(f"  {outcome.failure.kind}: {outcome.failure.text[:200]}", flush=True)
            if asked.seconds is not None and time.monotonic() - begun > asked.seconds:
                break
    except KeyboardInterrupt:
        interrupted = True
        print("interrupted; so far:", flush=True)
    seconds = time.monotonic() - begun
    for outcome in totals.failed[:FAILURES_SHOWN]:
        print(failure_text(outcome, asked.nodes, 0.0 if interrupted else 60.0), flush=True)
    print("\n".join(totals.lines(seconds)))
    return 130 if interrupted else int(bool(totals.failed or totals.missing()))


class Totals:
    def __init__(self, *, jobs=False, laws=()):
        self._jobs, self._laws = jobs, laws
        self.lives, self.counts, self.claims = Counter(), Counter(), Counter()
        self.failed, self.found, self.digests = [], [], []
        self.moves = self.messages = self.virtual_seconds = 0
        self.compared = Compared()

    def add(self, outcome):
        self.lives[outcome.mode] += 1
        self.counts.update(outcome.counts)
        self.moves += outcome.moves
        self.messages += outcome.messages
        self.virtual_seconds += outcome.virtual_seconds
        self.compared += outcome.compared
        if outcome.failure is not None:
            self.failed.append(outcome)
        if outcome.digest:
            self.digests.append(((outcome.life.seed, outcome.mode), outcome.digest))
        if outcome.found.claim:
            self.claims[outcome.found.claim] += 1
        if outcome.found.after is not None:
            self.found.append(outcome.found)

    def missing(self):
        """The kinds of faults and moves that were never seen in many lives."""
        if min(self.lives.values(), default=0) < ENOUGH:
            return []
        if self._laws:  # The rare faults are left to `--jobs`.
            return [law for law in self._laws if self.counts[law] == 0]
        kinds, moves = (jobs_world.every_kind(), KINDS) if self._jobs else (every_kind(), ACTS)
        moves = [f"move: {kind}" for kind in dict.fromkeys(moves)]
        return [kind for kind in (*kinds, *moves) if self.counts[kind] == 0]

    def lines(self, seconds):
        """`seconds` of real time, over all workers."""
        lives = ", ".join(f"{count} in {mode}" for mode, count in sorted(self.lives.items()))
        yield f"lives: {lives or 'none'}; {self.moves} moves, {self.messages} messages handled"
        hours = self.virtual_seconds / 3600
        yield f"{seconds:.1f} s, {self.messages / seconds:,.0f} messages a second, {hours:,.0f} h"
        yield str(self.compared)
        yield from (f"  {count:9d}  {kind}" for kind, count in sorted(self.counts.items()))
        yield from (f"liveness, {count} lives: {claim}" for claim, count in self.claims.items())
        if self.found:
            share = max(one.after / one.bound for one in self.found)
            yield f"closest to its bound: {share:.0%} of it"
        if self.digests:
            whole = repr(sorted(self.digests)).encode()
            yield f"all traces: {blake2b(whole, digest_size=16).hexdigest()}"
        yield from (f"NEVER SEEN: {kind}" for kind in self.missing())
        yield f"failures: {len(self.failed)}"


def replay_command(outcome, keep=None, nodes=None):
    """The command that replays exactly this."""
    size = f" --nodes {nodes}" if nodes is not None else ""
    size += {Scenario: " --jobs", Rented: " --budget", Night: " --nights"}.get(
        type(outcome.life), ""
    )
    size += " --pools" * (isinstance(outcome.life, Scenario) and outcome.life.is_pooled)
    size += " --kills" * any(move.kind == KILL for move in outcome.life.moves)
    lists = {Listed: " --lists", Service: " --lists --services", Reusing: " --lists --pools"}
    updates = {Updated: " --updates", Adverse: " --updates --adverse"}
    size = (lists | updates).get(type(outcome.life), size)
    kept = f" --keep '{','.join(keep)}'" if keep is not None else ""
    return f"{COMMAND} --seed {outcome.life.seed}{size} --mode {outcome.mode}{kept}"


def failure_text(outcome, nodes=None, seconds=60.0):
    """The failure of a smaller life, and how to replay it. `seconds`: how long to look for one."""
    least, moves, faults = shrink(outcome, seconds)
    life, failure = least.life, least.failure
    told = [str(move) for move in life.moves if move.name in moves]
    told += [f"{name}: {least.fired.get(name, 'does not happen now')}" for name in faults]
    return "\n    ".join(
        (
            f"FAILED: seed {life.seed}, mode {least.mode}, during {failure.move}",
            f"{failure.kind}: {failure.text}",
            f"from {life.start:%Y-%m-%d %H:%M:%S}, {life.providers}, {life.retry}",
            f"with {len(moves)} moves and {len(faults)} faults:",
            *told,
            "its story:",
            *failure.story,
            "replay with:",
            replay_command(least, (*moves, *faults), nodes),
        )
    )


if __name__ == "__main__":
    # The workers import the functions by the module's full name, which `__main__` is not.
    from tests.proofs.simulation.__main__ import main as importable

    sys.exit(importable())
