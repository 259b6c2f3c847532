"""Reads what the kubelet says about its machine."""
from collections.abc import Iterator
from dataclasses import dataclass

from client import Client, Json, url
from machines import proc
from node.systems import NodeMachine

# Each system has values of its own for these.
OWN_VALUES = ("kubeletVersion", "kubeProxyVersion", "systemUUID", "machineID", "bootID")
# Sampan sets them when a CSI driver registers, and a driver belongs to one scenario of a batch.
DRIVER_ANNOTATIONS = {"csi.volume.kubernetes.io/nodeid", "volumes.kubernetes.io/controller-managed-attach-detach"}


def driver_of(namespace: str) -> str:
    return f"{namespace}.csi.test"


@dataclass(frozen=True)
class NodeObjects:
    node: Json
    csi_node: Json
    attachments: list[Json]

    @staticmethod
    def read(client: Client) -> NodeObjects:
        return NodeObjects(client.request("GET", url("Node", name="n1")).checked(),
                           client.request("GET", url("CSINode", name="n1")).body,
                           client.request("GET", url("VolumeAttachment")).checked()["items"])

    def machine_facts(self, machine: NodeMachine) -> Iterator[str]:
        metadata, status = self.node["metadata"], self.node["status"]
        yield from (f"Node: label={key} {value}" for key, value in metadata["labels"].items())
        yield from (f"Node: annotation={key}" for key in metadata.get("annotations", {}).keys() - DRIVER_ANNOTATIONS)
        yield from (f"Node: taint={taint['key']}:{taint['effect']}" for taint in self.node["spec"].get("taints", []))
        yield from (f"Node: {one['type']}={one['status']} {one['reason']}" for one in status["conditions"])
        yield from (f"Node: address={one['type']} {one['address']}" for one in status["addresses"])
        yield from (f"Node: status={key}" for key in status if not key.startswith("volumes"))
        for key in "capacity", "allocatable", "daemonEndpoints", "nodeInfo":
            for name, value in status[key].items():
                # Upstream calculates the eviction threshold with a 32-bit float.
                rounded = f"{int(value):.5g}" if (key, name) == ("allocatable", "ephemeral-storage") else value
                yield f"Node: {key}.{name}={'' if name in OWN_VALUES else rounded}"

        boot_id = proc(machine.init, "root/proc/sys/kernel/random/boot_id").strip()
        yield f"Node: isBootIDCurrent={status['nodeInfo']['bootID'] == boot_id}"

    def volume_facts(self, namespace: str) -> Iterator[str]:
        """The volumes of a scenario's CSI driver that the Node lists."""
        driver = driver_of(namespace)
        status = self.node["status"]
        yield from (f"Node: volumeInUse={name}" for name in status.get("volumesInUse", []) if driver in name)
        yield from (f"Node: volumeAttached={one['name']}" for one in status.get("volumesAttached", [])
                    if driver in one["name"])

    def storage_facts(self, namespace: str) -> Iterator[str]:
        """What concerns a scenario's CSI driver."""
        driver = driver_of(namespace)
        yield from self.volume_facts(namespace)
        for one in self.csi_node.get("spec", {}).get("drivers") or []:
            if one["name"] == driver:
                yield f"CSINode: driver={driver} {one['nodeID']}"
                yield from (f"Node: annotation={key}" for key in DRIVER_ANNOTATIONS & self.node["metadata"]["annotations"].keys())
        yield from (f"VolumeAttachment: attached={one['status']['attached']}"
                    for one in self.attachments if one["spec"]["attacher"] == driver)
