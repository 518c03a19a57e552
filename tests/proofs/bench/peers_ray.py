"""Measure the reconciler of Ray's autoscaler, version 2, and print its times as JSON.

    python -I peers_ray.py WARM_UP_NODES NODES IDLE_CYCLES

This program runs on Ray's Python 3.14, which cannot parse our package, so it imports nothing of ours.

Ray's reconciler, instance manager, storage and subscribers run unchanged.  `_SimulatedRayCloud`
replaces the scheduler, the cloud provider, the installer and the cluster.  No part of Ray is
started, and no connection is opened.  The work of `_SimulatedRayCloud` between the cycles is not
timed.

What is comparable: Ray requests an instance, installs Ray on it, and its node joins.  Our driver
leases a node, bootstraps it, and it joins.  Our driver also hands the node over, and records each
operation with a deadline before sending it.

Differences that help Ray: its limit of 10 simultaneous launches is removed, because every
additional cycle checks all instances again, and its log is off.

Differences that slow Ray down: in each cycle it also looks for instances and nodes that it did not
request, and asks the scheduler for the demand, which `_SimulatedRayCloud` answers at once.  It also
reads each instance from its storage again at every step, because other programs may change it.
"""

import gc
import json
import logging
import sys
import time
from collections.abc import Iterable
from typing import Any

import ray
from ray.autoscaler.v2.instance_manager.config import AutoscalingConfig
from ray.autoscaler.v2.instance_manager.instance_manager import InstanceManager
from ray.autoscaler.v2.instance_manager.instance_storage import InstanceStorage
from ray.autoscaler.v2.instance_manager.node_provider import CloudInstance
from ray.autoscaler.v2.instance_manager.reconciler import Reconciler
from ray.autoscaler.v2.instance_manager.storage import InMemoryStorage
from ray.autoscaler.v2.instance_manager.subscribers.cloud_instance_updater import (
    CloudInstanceUpdater,
)
from ray.autoscaler.v2.instance_manager.subscribers.cloud_resource_monitor import (
    CloudResourceMonitor,
)
from ray.autoscaler.v2.scheduler import SchedulingReply
from ray.core.generated.autoscaler_pb2 import ClusterResourceState, NodeStatus
from ray.core.generated.instance_manager_pb2 import Instance, LaunchRequest, NodeKind

WORKER = "worker"
HEAD = "head"
CYCLES_MAX = 10
"""The most planning cycles that Ray may take to start all instances.  It normally needs three."""


class _SimulatedRayCloud:
    """Simulates the scheduler, cloud provider, installer and cluster that Ray's reconciler uses."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes
        self._requested: list[tuple[str, int]] = []
        self._names: dict[str, str] = {}
        """Maps the id that Ray's reconciler gives each instance to its name in the simulated cloud.
        """
        self._installing: list[str] = []
        self.running = 0
        """Number of instances that the reconciler reports as running."""
        self.cloud: dict[str, Any] = {}
        self.state = ClusterResourceState(cluster_resource_state_version=1)
        self._create_instance(HEAD, NodeKind.HEAD, "")
        self._add_running_node(HEAD, "instance-0", {"node:__internal_head__": 1.0})

    def schedule(self, request: Any) -> object:
        """Act as Ray's scheduler: return a reply that asks to launch the missing workers."""
        reply = SchedulingReply()
        missing = self._nodes + 1 - len(request.current_instances)
        if missing > 0:
            wanted = LaunchRequest(instance_type=WORKER, count=missing)
            reply.to_launch.append(wanted)
        return reply

    def launch(self, shape: dict[str, int], request_id: str) -> None:
        """Act as Ray's cloud provider: queue a launch request, which `fulfil_requests` later
        fulfils.
        """
        self._requested.append((request_id, shape[WORKER]))

    def notify(self, events: Iterable[Any]) -> None:
        """Track each simulated instance as Ray reports its progress: allocated, installing Ray, or
        running.
        """
        for event in events:
            if event.new_instance_status == Instance.ALLOCATED:
                self._names[event.instance_id] = event.cloud_instance_id
            elif event.new_instance_status == Instance.RAY_INSTALLING:
                self._installing.append(event.instance_id)
            elif event.new_instance_status == Instance.RAY_RUNNING:
                self.running += 1

    def fulfil_requests(self) -> None:
        """Advance the simulated cloud by one step: create the instances that Ray has requested, and
        add the instances that awaited installation to the cluster.
        """
        worker = NodeKind.WORKER
        for request_id, count in self._requested:
            for _ in range(count):
                self._create_instance(WORKER, worker, request_id)
        for instance_id in self._installing:
            self._add_running_node(WORKER, self._names[instance_id], {"CPU": 1.0})
        self._requested, self._installing = [], []

    def _create_instance(self, node_type: str, kind: int, request_id: str) -> None:
        name = f"instance-{len(self.cloud)}"
        self.cloud[name] = CloudInstance(
            cloud_instance_id=name,
            node_type=node_type,
            node_kind=kind,
            is_running=True,
            request_id=request_id,
        )

    def _add_running_node(self, node_type: str, name: str, resources: dict[str, float]) -> None:
        """List the instance `name` as a running node in the cluster state that Ray reads."""
        number = len(self.state.node_states)
        self.state.node_states.add(
            node_id=number.to_bytes(28, "big"),
            instance_id=name,
            ray_node_type_name=node_type,
            status=NodeStatus.RUNNING,
            total_resources=resources,
        )


class RayCluster:
    """Runs the reconciler of Ray's autoscaler against a simulated cloud, for benchmarking."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes
        self._world = _SimulatedRayCloud(nodes)
        self._monitor = CloudResourceMonitor()
        self._config = _ray_configuration(nodes)
        self._manager = InstanceManager(
            InstanceStorage("bench", InMemoryStorage()),
            [CloudInstanceUpdater(self._world), self._monitor, self._world],
        )

    def converge(self) -> float:
        """Start all simulated nodes, and return Ray's CPU seconds.  Call this only once."""
        spent, cycles = 0.0, 0
        while self._world.running < self._nodes + 1:
            if cycles == CYCLES_MAX:
                raise RuntimeError(
                    f"the Ray benchmark did not converge: {self._world.running} nodes are running "
                    f"after {cycles} cycles"
                )
            spent += self.time_idle_cycle()
            cycles += 1
            self._world.fulfil_requests()
        return spent

    def time_idle_cycle(self) -> float:
        """Run one cycle of Ray's reconciler, and return the CPU seconds that it took."""
        begin = time.thread_time()
        Reconciler.reconcile(
            instance_manager=self._manager,
            scheduler=self._world,
            cloud_provider=self._world,
            cloud_resource_monitor=self._monitor,
            ray_cluster_resource_state=self._world.state,
            non_terminated_cloud_instances=self._world.cloud,
            autoscaling_config=self._config,
        )
        return time.thread_time() - begin


def _ray_configuration(nodes: int) -> object:
    """Return Ray's configuration for a cluster that may launch all `nodes` workers at once."""
    kinds = {HEAD: 0, WORKER: nodes}
    configuration: Any = AutoscalingConfig(
        {
            "cluster_name": "bench",
            "provider": {"type": "kuberay"},
            "max_workers": nodes,
            "cluster_synced_files": [],
            "upscaling_speed": nodes,
            "head_node_type": HEAD,
            "available_node_types": {
                kind: {
                    "node_config": {},
                    "resources": {"CPU": 1},
                    "min_workers": 0,
                    "max_workers": most,
                }
                for kind, most in kinds.items()
            },
        },
        skip_content_hash=True,
    )
    configuration.get_max_concurrent_launches = lambda: nodes
    return configuration


def main(warm_up_nodes: int, nodes: int, idle_cycles: int) -> None:
    logging.getLogger("ray").setLevel(logging.ERROR)
    gc.disable()
    # Measure a few nodes first, and keep only the times of the second cluster.
    for count in warm_up_nodes, nodes:
        cluster = RayCluster(count)
        converge = cluster.converge()
        steady = [cluster.time_idle_cycle() for _ in range(idle_cycles)]
    print(json.dumps({"tool": f"ray {ray.__version__}", "converge": converge, "steady": steady}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
