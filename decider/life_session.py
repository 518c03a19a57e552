"""What a provider is told to run for one life: the command or the setup, and its variables."""

from zlib import crc32

from msgspec.structs import replace

from cluster_reconciler.decider.life import Life
from cluster_reconciler.messages import BootSpec, LifeSpec, LogicalNodeSpec
from cluster_reconciler.messages.lifecycle import SETUP_TIME
from cluster_reconciler.messages.spec_changes import COPY

PORTS = range(20_000, 30_000)
"""For MASTER_PORT.  Linux gives outgoing connections ports from 32768 on."""


def boot_of(life: Life, boot: BootSpec) -> BootSpec:
    """`boot`, with the setup in place of the command if this life is one."""
    if not life.is_setup or boot.lifecycle is None:
        return boot
    return replace(
        boot,
        start_swactor_command=boot.lifecycle.setup,
        args=(),
        verify_commands=(),
        verify_time=None,
        ready=None,
        lifecycle=replace(boot.lifecycle, time_limit=SETUP_TIME),
    )


def life_spec(life: Life, spec: LogicalNodeSpec) -> LifeSpec:
    """It follows from stored facts alone, so every start of one life says the same."""
    variables = {
        "CLUSTER_RECONCILER_COUNT": str(life.size),
        "CLUSTER_RECONCILER_TRY": str(life.tries + 1),
    }
    if life.peers:
        variables |= _of_the_gang(life, spec)
    copy = spec.shape.options.get(COPY, "")
    return LifeSpec(
        life.number, life.is_setup, variables, copy, life.code, life.inputs, life.resumes
    )


def _of_the_gang(life: Life, spec: LogicalNodeSpec) -> dict[str, str]:
    """What `torch.distributed` reads, and with the prefix PET_ the options of `torchrun`."""
    rank, size, env = spec.logical_node_id.rpartition("-")[2], str(len(life.peers)), spec.boot.env
    # Gangs may share a host.  If the port is taken all the same, the next life gets another.
    port = PORTS[(crc32(f"{spec.run_id}/{spec.group_id}".encode()) + life.number) % len(PORTS)]
    meeting = {"MASTER_ADDR": life.peers[0], "MASTER_PORT": str(port), "NODE_RANK": rank}
    # A value with a colon may name a secret, which is not read here.
    own = {name: env[name] for name in meeting if name in env and ":" not in env[name]}
    return {
        **meeting,
        **{f"PET_{name}": value for name, value in (meeting | own).items()},
        "PET_NNODES": size,
        "RANK": rank,
        "WORLD_SIZE": size,
        "CLUSTER_RECONCILER_PEERS": ",".join(life.peers),
    }
