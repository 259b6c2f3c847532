"""A simulated external provisioner: it creates a volume for each claim that asks, and deletes released ones."""
from client import Client, Json, url_of
from control_plane.objects import CLASSES, PROVISIONER


class Provisioner:
    def __init__(self, client: Client) -> None:
        self.client = client
        for name, (mode, policy) in CLASSES.items():
            fields = {"provisioner": PROVISIONER, "volumeBindingMode": mode, "reclaimPolicy": policy}
            client.create("StorageClass", "", {"metadata": {"name": name}, **fields}).checked()

    def on_claim(self, claim: Json, deleted: bool) -> None:
        metadata = claim["metadata"]
        spec = claim["spec"]
        is_requested = metadata.get("annotations", {}).get("volume.kubernetes.io/storage-provisioner") == PROVISIONER
        if deleted or not is_requested or spec.get("volumeName"):
            return

        name = f"{metadata['namespace']}-for-{metadata['name']}-{metadata['uid']}"
        self.client.create("PersistentVolume", "", {
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
            "spec": {
                "accessModes": spec["accessModes"],
                "capacity": spec["resources"]["requests"],
                "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
                "csi": {"driver": PROVISIONER, "volumeHandle": name},
                "persistentVolumeReclaimPolicy": CLASSES[spec["storageClassName"]][1],
                "storageClassName": spec["storageClassName"],
            },
        })

    def on_volume(self, volume: Json, deleted: bool) -> None:
        is_released = volume.get("status", {}).get("phase") == "Released"
        if not deleted and is_released and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            self.client.request("DELETE", url_of("PersistentVolume", volume))
