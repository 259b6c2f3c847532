"""Draws Pods. Their containers note what happens to them in files of the scenario's directory."""
from dataclasses import dataclass
from random import Random

from client import Json
from machines import WEB
from node.volumes import HOME, Storage, Volume, draw_mounts, draw_volumes
from scenario import NAMESPACE, some

# The variable by which the twin finds a container's process. Its value is NAMESPACE/POD/CONTAINER.
MARKER = "TWIN"
REGISTRY = "127.0.0.1:5000"
# With these signals the twin makes an app exit with 0 or 3. An app waits at a gate for as long as the twin holds it.
# A container logs to one stream, because two have no order.
PRELUDE = """[ $ME != helper ] || exec >&2; exec 2>/dev/null
note() { echo "$*"; echo "$*" >>/notes/$ME.notes; }
gate() { note $1; while [ -e /notes/$1.gate ]; do /busybox sleep 1; done; }
trap 'exit 0' USR1; trap 'printf "last words"; exit 3' USR2
for at in $MOUNTS; do [ -d $at ] && at=$at/by-$POD-$ME || continue; echo run >>$at || note cannot write $at; done
"""
SERVE = """/busybox touch /notes/$ME.live /notes/$ME.ready; [ -z "$PORT" ] || /busybox httpd -p $PORT -h /notes
note start; while :; do /busybox sleep 9999 & wait $!; done
"""
IGNORE_TERM = "trap 'gate term' TERM\n"
ON_TERM = ["trap 'gate term; exit 0' TERM\n", "trap 'gate term; exit 1' TERM\n", IGNORE_TERM]
INITIALIZE = "trap 'note term; exit 1' TERM; gate init; note done"
# Enough for the hooks and handlers of three containers on a busy machine.
GRACE_SECONDS = 30
PORTS = {"app": 8080, "helper": 8081, "sidecar": 8082}
# The name of the static Pod's mirror.
STATIC = "static-n1"


@dataclass(frozen=True)
class Draft:
    """What a Pod and its containers are drawn from."""

    name: str
    storage: Storage
    image: str = WEB
    pull_policy: str = "Never"
    needs_init: bool = False

    @property
    def is_static(self) -> bool:
        """Such a Pod may refer to no other object."""
        return self.name == STATIC


def registry_image(tag: int) -> str:
    return f"{REGISTRY}/{NAMESPACE}/web:{tag}"


def shell(script: str) -> list[str]:
    return ["/busybox", "sh", "-c", script]


def field(name: str, path: str) -> Json:
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def environment(rng: Random, pod: Draft) -> list[Json]:
    reference = {"name": rng.choice(["main", "extra"]), "key": rng.choice(["a", "b"]), "optional": True}
    optional: list[Json] = [
        {"name": "KEY", "valueFrom": {rng.choice(["configMapKeyRef", "secretKeyRef"]): reference}},
        {"name": "JOINED", "value": "$(STAGE) $(KEY) $$(POD) $(FROM_a) $(UNKNOWN"},
        {"name": "MEMORY", "valueFrom": {"resourceFieldRef": {"resource": "requests.memory", "divisor": "1Ki"}}},
        {"name": "FROM_a", "value": "own"},
    ]
    fields = [field("POD", "metadata.name"), field("STAGE", "metadata.labels['stage']"),
              field("NOTE", "metadata.annotations['note']")]
    optional = [variable for variable in optional if not (pod.is_static and variable["name"] == "KEY")]
    return fields + [variable for variable in optional if rng.random() < 0.4]


def security_context(rng: Random) -> Json:
    capabilities = {"drop": rng.choice([["ALL"], ["NET_RAW"]]), **some(rng, 0.5, add=["NET_BIND_SERVICE"])}
    return some(rng, 0.15, runAsUser=rng.choice([0, 1001]), runAsGroup=3001, readOnlyRootFilesystem=True,
                allowPrivilegeEscalation=False, capabilities=capabilities, seccompProfile={"type": "RuntimeDefault"})


def container(rng: Random, pod: Draft, name: str, volumes: dict[str, Volume], script: str) -> Json:
    mounts = draw_mounts(rng, volumes)
    paths = sorted(mount["mountPath"] for mount in mounts)
    own = {MARKER: f"{NAMESPACE}/{pod.name}/{name}", "ME": name, "MOUNTS": " ".join(paths)}
    requests = {"cpu": "10m", "memory": "32Mi"}
    limits = some(rng, 0.5, **{"memory": "64Mi", "ephemeral-storage": "8Mi"})
    resources = {"requests": requests, "limits": limits}
    source = {"prefix": "FROM_", rng.choice(["configMapRef", "secretRef"]): {"name": "main"}}
    return {
        "name": name, "image": pod.image, "imagePullPolicy": pod.pull_policy, "command": shell(PRELUDE + script),
        "env": [*({"name": key, "value": value} for key, value in own.items()), *environment(rng, pod)],
        "volumeMounts": [{"name": "notes", "mountPath": "/notes"}, *mounts],
        **some(rng, 0.5, securityContext=security_context(rng), resources=resources),
        **some(rng, 0.2, envFrom=[] if pod.is_static else [source], workingDir="/notes"),
    }


def probe(rng: Random, name: str, file: str, **settings: int) -> Json:
    """It succeeds while the file is there."""
    # An exec costs as much as a hundred requests.
    handlers: list[Json] = [
        {"httpGet": {"port": rng.choice([PORTS[name], name]), "path": f"/{name}.{file}"}, "periodSeconds": 4},
        {"exec": {"command": ["/busybox", "test", "-e", f"/notes/{name}.{file}"]}, "periodSeconds": 15},
    ]
    return {**rng.choices(handlers, [9, 1])[0], "timeoutSeconds": 60, **settings}


def server(rng: Random, pod: Draft, name: str, volumes: dict[str, Volume]) -> Json:
    probes = some(rng, 0.3, readinessProbe=probe(rng, name, "ready", failureThreshold=1),
                  livenessProbe=probe(rng, name, "live", failureThreshold=2))
    # Without it, a busy machine could fail the liveness probe of an app that is still starting.
    if "livenessProbe" in probes:
        probes["startupProbe"] = probe(rng, name, "live", failureThreshold=100)
    hooks = some(rng, 0.25, postStart={"exec": {"command": shell(f"echo postStart >>/notes/{name}.hooks")}},
                 preStop={"exec": {"command": shell(f"echo preStop >>/notes/{name}.notes; exit {rng.randint(0, 1)}")}})

    drawn = container(rng, pod, name, volumes, rng.choices(ON_TERM, [3, 2, 1])[0] + SERVE)
    if probes:
        drawn["env"].append({"name": "PORT", "value": str(PORTS[name])})
        drawn["ports"] = [{"name": name, "containerPort": PORTS[name]}]
    return drawn | probes | ({"lifecycle": hooks} if hooks else {})


def draw_pod(rng: Random, pod: Draft) -> Json:
    volumes = draw_volumes(rng, pod.storage, pod.is_static)
    containers = [server(rng, pod, "app", volumes)]
    containers += [server(rng, pod, "helper", volumes)] if rng.random() < 0.2 else []
    first = [container(rng, pod, "init", volumes, INITIALIZE)] if pod.needs_init or rng.random() < 0.25 else []
    first += [server(rng, pod, "sidecar", volumes) | {"restartPolicy": "Always"}] if rng.random() < 0.25 else []
    rng.shuffle(first)

    users = some(rng, 0.45, runAsUser=1000, fsGroup=rng.choice([2000, 2001]))
    users |= some(rng, 0.25, runAsGroup=3000, supplementalGroups=[7], fsGroupChangePolicy="OnRootMismatch")
    # Kept: after a restart of the kubelet, only upstream applies fsGroup to a CSI volume again.
    if "fsGroup" in users and pod.storage.capabilities is not None:
        users |= {"fsGroup": 2000, "fsGroupChangePolicy": "OnRootMismatch"}
    # containerd creates no sandbox for a group without a user.
    if "runAsGroup" in users:
        users.setdefault("runAsUser", 0)
    names = some(rng, 0.15, hostname="host", subdomain="sub", hostAliases=[{"ip": "192.0.2.1", "hostnames": ["peer"]}])
    notes = {"name": "notes", "hostPath": {"path": f"{HOME}/notes/{pod.name}"}}
    return {
        "metadata": {"labels": {"stage": "old"}, "annotations": some(rng, 0.6, note="first")},
        "spec": {
            "containers": containers, "initContainers": first, "securityContext": users,
            "volumes": [notes, *({"name": key, **volume.source} for key, volume in volumes.items())],
            "restartPolicy": rng.choices(["Always", "OnFailure", "Never"], [4, 2, 1])[0],
            "terminationGracePeriodSeconds": GRACE_SECONDS,
            "automountServiceAccountToken": not pod.is_static and rng.random() < 0.2, **names,
        },
    }
