"""Draws the objects of a scenario.

Two correct control planes must agree on the outcome, so no object leaves a choice to chance: every Pod has one best
node, and every claim one best volume.
"""
from random import Random

from client import Json
from scenario import NAMESPACE, some

NODES = (f"{NAMESPACE}-a", f"{NAMESPACE}-b")
ZONE = "topology.kubernetes.io/zone"
HOSTNAME = "kubernetes.io/hostname"
TAINT = "twins.test/taint"
FINALIZER = "twins.test/hold"
PROVISIONER = "twins.test"
CRON_DAYS = 365
# The binding mode and reclaim policy of each StorageClass with a provisioner.
CLASSES = {
    "now": ("Immediate", "Delete"),
    "late": ("WaitForFirstConsumer", "Delete"),
    "retain": ("Immediate", "Retain"),
}


def image(version: str) -> str:
    return f"sampan.test/app:{version}"


def placement(rng: Random) -> Json:
    """One node, or the first node for as long as it can take the Pod."""
    if rng.random() < 0.6:
        return {"nodeSelector": {HOSTNAME: rng.choice(NODES)}}
    preference = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [NODES[0]]}]}
    preferred = [{"weight": 100, "preference": preference}]
    # A constraint of its own, which always holds, turns the default spreading off.
    constraint = {"maxSkew": 1, "topologyKey": ZONE, "whenUnsatisfiable": "DoNotSchedule"}
    return {
        "nodeSelector": {ZONE: NAMESPACE},
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}},
        "topologySpreadConstraints": [constraint],
    }


def template(rng: Random, name: str, claims: list[str]) -> Json:
    container = {"name": "app", "image": image("v1"), **some(rng, 0.6, ports=[{"name": "web", "containerPort": 8080}])}
    spec = {"containers": [container], **placement(rng)}
    if rng.random() < 0.4:
        key = rng.choice([TAINT, "node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"])
        # Without a NoSchedule taint beside it, an evicted Pod would return to its node again and again.
        limit = some(rng, 0.6, tolerationSeconds=86400 if key == TAINT else 0)
        spec["tolerations"] = [{"key": key, "operator": "Exists", "effect": "NoExecute", **limit}]
    if claims and rng.random() < 0.6:
        spec["volumes"] = [{"name": "shared", "persistentVolumeClaim": {"claimName": rng.choice(claims)}}]
    return {"metadata": {"labels": {"app": name, "version": "v1"}}, "spec": spec}


def replicated(rng: Random, name: str, pod: Json) -> Json:
    return {"replicas": rng.randint(1, 4), "selector": {"matchLabels": {"app": name}}, "template": pod}


def deployment(rng: Random, name: str, pod: Json) -> Json:
    surge, unavailable = rng.choice([(1, 0), (0, 1), (2, 1), ("50%", "50%"), ("10%", "10%"), ("100%", 0)])
    rolling = {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}
    strategy = rng.choice([{"type": "Recreate"}, rolling, rolling])
    options = some(rng, 0.5, strategy=strategy, revisionHistoryLimit=rng.randint(0, 2), minReadySeconds=5)
    return {**replicated(rng, name, pod), "progressDeadlineSeconds": 86400, **options}


def stateful_set(rng: Random, name: str, pod: Json) -> Json:
    strategy = rng.choice([{"type": "OnDelete"}, {"rollingUpdate": {"partition": rng.randint(1, 2)}}])
    retention = {"whenDeleted": rng.choice(["Retain", "Delete"]), "whenScaled": rng.choice(["Retain", "Delete"])}
    spec = {**replicated(rng, name, pod), "serviceName": "service"}
    spec |= some(rng, 0.3, updateStrategy=strategy, podManagementPolicy="Parallel", ordinals={"start": 2},
                 revisionHistoryLimit=rng.randint(0, 1))
    if rng.random() < 0.6:
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim(rng, rng.choice(list(CLASSES)))}]
        spec["persistentVolumeClaimRetentionPolicy"] = retention
    return spec


def daemon_set(rng: Random, name: str, pod: Json) -> Json:
    # With a smaller budget, chance would pick the node on which a broken rollout stops. A percentage is
    # smaller once one of two nodes is tainted.
    every_node = "100%" if HOSTNAME in pod["spec"]["nodeSelector"] else len(NODES)
    strategy = rng.choice([
        {"type": "OnDelete"},
        {"rollingUpdate": {"maxUnavailable": every_node}},
        {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 2}},
    ])
    options = some(rng, 0.3, revisionHistoryLimit=rng.randint(0, 1))
    return {"selector": {"matchLabels": {"app": name}}, "template": pod, "updateStrategy": strategy, **options}


def job(rng: Random, _: str, pod: Json) -> Json:
    pod["spec"]["restartPolicy"] = "Never"
    # Under the other replacement policy, a deleted Pod starts a back-off that cannot be skipped.
    spec = {"template": pod, "parallelism": rng.randint(1, 3), "podReplacementPolicy": "Failed"}
    spec |= some(rng, 0.6, completions=rng.randint(1, 3), backoffLimit=rng.randint(0, 2))
    spec |= some(rng, 0.15, suspend=True, ttlSecondsAfterFinished=0)
    actions = ["FailJob", "Ignore", "Count"]
    if "completions" in spec and rng.random() < 0.5:
        spec["completionMode"] = "Indexed"
        spec |= some(rng, 0.4, backoffLimitPerIndex=rng.randint(0, 1), successPolicy={"rules": [{"succeededCount": 1}]})
        actions += ["FailIndex"] if "backoffLimitPerIndex" in spec else []
    cause: Json = rng.choice([{"onExitCodes": {"operator": "In", "values": [42]}},
                        {"onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}])
    return spec | some(rng, 0.4, podFailurePolicy={"rules": [{"action": rng.choice(actions), **cause}]})


def cron_job(rng: Random, name: str, pod: Json) -> Json:
    """It runs only when a step makes it due."""
    options = some(rng, 0.5, concurrencyPolicy=rng.choice(["Forbid", "Replace"]),
                   successfulJobsHistoryLimit=rng.randint(0, 1), failedJobsHistoryLimit=0)
    return {"schedule": f"@every {CRON_DAYS * 24}h", "jobTemplate": {"spec": job(rng, name, pod)}, **options}


def replication_controller(rng: Random, name: str, pod: Json) -> Json:
    return {**replicated(rng, name, pod), "selector": {"app": name}}


WORKLOADS = {
    "Deployment": deployment, "StatefulSet": stateful_set, "DaemonSet": daemon_set, "Job": job, "CronJob": cron_job,
    "ReplicaSet": replicated, "ReplicationController": replication_controller,
}


def workload(rng: Random, kind: str, name: str, claims: list[str]) -> Json:
    pod = template(rng, name, claims)
    if kind == "Pod":
        return pod
    return {"spec": WORKLOADS[kind](rng, name, pod)}


def service(rng: Random, app: str) -> Json:
    selector = {"app": app, **some(rng, 0.2, version="v1")}
    ports = [{"name": "http", "port": 80, "targetPort": rng.choice(["web", 8080])}]
    ports += [{"name": "dns", "port": 53, "protocol": "UDP"}] if rng.random() < 0.3 else []
    options = some(rng, 0.3, clusterIP="None", publishNotReadyAddresses=True, trafficDistribution="PreferSameZone")
    return {"spec": {"selector": selector, "ports": ports, **options}}


def budget(rng: Random, app: str) -> Json:
    limit = {rng.choice(["minAvailable", "maxUnavailable"]): rng.choice([0, 1, 2, "50%", "100%"])}
    options = some(rng, 0.3, unhealthyPodEvictionPolicy="AlwaysAllow")
    return {"spec": {"selector": {"matchLabels": {"app": app}}, **limit, **options}}


def claim(rng: Random, storage_class: str) -> Json:
    resources = {"requests": {"storage": f"{rng.randint(1, 2)}Gi"}}
    return {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "resources": resources}


def volume(rng: Random, size: int) -> Json:
    """A volume without a provisioner, which only this scenario's claims can bind."""
    spec = {
        "storageClassName": NAMESPACE, "capacity": {"storage": f"{size}Gi"},
        "accessModes": rng.choice([["ReadWriteOnce"], ["ReadWriteOnce", "ReadWriteMany"], ["ReadOnlyMany"]]),
        "csi": {"driver": PROVISIONER, "volumeHandle": f"{NAMESPACE}-{size}"},
    }
    terms = [{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [rng.choice(NODES)]}]}]
    return {"spec": spec | some(rng, 0.4, nodeAffinity={"required": {"nodeSelectorTerms": terms}})}
