"""Tells a host where the files of an upload come from, so that it can remove spare copies.

`node/agent/versions.py` explains sources and users.
"""

from collections.abc import Mapping
from hashlib import sha256

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.node.spoiled import compress_json
from cluster_reconciler.executors.node.trees.renewal import RenewalScope
from cluster_reconciler.executors.providers.common.renewing import RenewedFiles
from cluster_reconciler.executors.providers.common.restoring import copies_of_user_files
from cluster_reconciler.messages import BootstrapSessionSpec, Lifecycle, LifeSpec
from cluster_reconciler.messages.service_version import RESULTS


class UploadSources(Struct, frozen=True):
    """The origin of an upload's files.  `Upload` describes the fields."""

    sources: dict[str, str] = {}
    users: dict[str, list[str]] = {}
    originals: list[str] = []
    links: str = ""
    renewal: RenewalScope | None = None


def sources_of_code(start: BootstrapSessionSpec, copy: str) -> UploadSources:
    """Describe a node's code, which has one latest version for each group."""
    group = _short_id(copy, start.logical_node_id.rpartition("-")[0])
    return UploadSources({"": group}, {group: [group]})


def sources_of_inputs(
    start: BootstrapSessionSpec, life: LifeSpec, copy: str, links: Mapping[str, str] = frozendict()
) -> UploadSources:
    """Describe a node's inputs.  Each is identified by its local path, whatever its name is.

    An entry of `inputs` is its own user, so it stays cached while the group tries other data.  The
    node uses all the rest, which may differ from node to node.
    """
    job, named = start.boot.lifecycle or Lifecycle(), life.named_inputs
    # Two projects can have the same names for their run and nodes, so add a path of the project.
    project, node = copy or job.outputs_to, start.logical_node_id
    of_group = {name: _short_id(named[name]) for name in job.inputs if name in named}
    # The other files form one source, because they may be too many to name in a request.
    others = [path for name, path in named.items() if name not in of_group]
    rest = _short_id(life.inputs, life.resumes, life.shared, others)
    users = {source: [source] for source in of_group.values()} | {_short_id(project, node): [rest]}
    packed = compress_json(links) if links and job.setup else ""
    return UploadSources({**of_group, "": rest}, users, copies_of_user_files(life, job), packed)


def sources_of_renewal(
    start: BootstrapSessionSpec, life: LifeSpec, copy: str, files: RenewedFiles
) -> UploadSources:
    """Describe the renewed inputs of a node.  The cached files of its other inputs stay."""
    whole = sources_of_inputs(start, life, copy, files.links)
    renewed = {whole.sources.get("" if name == RESULTS else name) for name in life.renewed}
    users = {user: sources for user, sources in whole.users.items() if renewed >= {*sources}}
    return replace(whole, users=users, originals=[], renewal=files.scope)


def _short_id(*parts: object) -> str:
    return sha256(ascii(parts).encode()).hexdigest()[:16]
