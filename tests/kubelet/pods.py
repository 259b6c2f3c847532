"""The Pods that `compare` runs. A container's `note TEXT` records a line with its time."""
from machines import WEB

PRELUDE = """/busybox mkdir -p /dev/bin; /busybox --install -s /dev/bin 2>/dev/null; PATH=/dev/bin
note() { read -r time _ </proc/uptime; echo "$time $*" >>/notes/lines; }
notes() { while read -r line; do note "$line"; done; }
stay() { while :; do sleep 9999 & wait $!; done; }
runs() { grep -c start /notes/lines; }
"""
SERVER = "trap 'note term; exit 0' TERM; note start; stay"
STUBBORN = "trap 'note term' TERM; note start; stay"
PODS = {}


def shell(script):
    return ["/busybox", "sh", "-c", PRELUDE + script]


def run(script, **more):
    return {"exec": {"command": shell(script)}, **more}


def probe(script, **more):
    return run(script, **{"periodSeconds": 5, "timeoutSeconds": 4, **more})


def container(script, name="app", mounts=(), **more):
    return {"name": name, "image": WEB, "imagePullPolicy": "Never", "command": shell(script),
            "volumeMounts": [{"name": "notes", "mountPath": "/notes"}, *mounts], **more}


def sidecar(name, **more):
    script = f"trap 'note {name} term; sleep 2; note {name} end; exit 0' TERM; note {name} up; stay"
    return container(script, name, restartPolicy="Always", **more)


def pod(name, *containers, volumes=(), then=(), **spec):
    """`then` are the requests to make ten seconds after the first note."""
    notes = {"name": "notes", "hostPath": {"path": f"/var/notes/{name}"}}
    PODS[name] = {"metadata": {"name": name, "labels": {"stage": "old"}},
                  "spec": {"containers": containers, "volumes": [notes, *volumes], **spec}}, then


def task(name, script, spec=None, **more):
    pod(name, container(f"({script}) 2>&1 | notes", **more), restartPolicy="Never", **spec or {})


DELETE = [("DELETE", "pods/{}", None)]
VOLUME = [{"name": "v", "mountPath": "/v"}]

# Probes.
pod("liveness-restarts", container(SERVER, livenessProbe=probe("[ $(runs) != 1 ]"), lifecycle={"preStop": run("note preStop")}))
pod("liveness-slow-app", container("note start; sleep 16; exec httpd -f -p 80", livenessProbe={"tcpSocket": {"port": 80}}))
pod("liveness-own-grace", container(STUBBORN, livenessProbe=probe("[ $(runs) != 1 ]", terminationGracePeriodSeconds=10)))
pod("startup-holds-liveness", container("note start; sleep 20; touch /up; stay", startupProbe=probe("[ -e /up ]", failureThreshold=20),
                                        livenessProbe=probe("[ -e /up ] || note early", periodSeconds=10)))
pod("startup-fails", container(SERVER, startupProbe=probe("false")), restartPolicy="Never")
pod("readiness-lost", container("note start; touch /up; httpd -p 80 -h /; sleep 15; rm /up; stay", ports=[{"name": "web", "containerPort": 80}],
                                readinessProbe={"httpGet": {"port": "web", "path": "/up"}, "periodSeconds": 2}))
pod("readiness-timeout", container(SERVER, readinessProbe=probe("sleep 3", timeoutSeconds=1, periodSeconds=20)))
task("probe-request", "nc -l -p 80 -e sed -n '/^.$/q; w /request'; tr -d '\\r' </request | sed 's/[0-9][0-9.]*/N/' | sort",
     readinessProbe={"httpGet": {"port": 80, "path": "health?a=b", "httpHeaders": [{"name": "X-Key", "value": "v"}]}})

# Hooks.
pod("post-start-order", container(SERVER, lifecycle={"postStart": run("sleep 8; note postStart")}), container("note second; stay", "second"))
pod("post-start-fails", container(SERVER, lifecycle={"postStart": run("sleep 2; false"), "preStop": run("note preStop")}), restartPolicy="Never")
pod("pre-stop", container(SERVER, lifecycle={"preStop": run("note preStop; sleep 8; note done; false")}), then=DELETE)
pod("pre-stop-too-long", container(STUBBORN, lifecycle={"preStop": run("note preStop; sleep 99")}), terminationGracePeriodSeconds=10, then=DELETE)
pod("pre-stop-sleep", container(SERVER, lifecycle={"preStop": {"sleep": {"seconds": 12}}}), then=DELETE)

# Init containers and sidecars.
pod("init-retried", container("note app; stay"), initContainers=[container("note start; [ $(runs) = 3 ]", "first"), container("note second", "second")])
pod("init-fails", container(SERVER), initContainers=[container("note init; exit 3", "first")], restartPolicy="Never")
PAUSED = {"postStart": {"sleep": {"seconds": 2}}}
pod("sidecar-order", container(SERVER), initContainers=[sidecar("one", lifecycle=PAUSED), sidecar("two", lifecycle=PAUSED)], then=DELETE)
pod("sidecar-of-job", container("sleep 2; note done"), initContainers=[sidecar("one")], restartPolicy="Never")
pod("sidecar-restarts", container("stay"), initContainers=[container("note start; sleep 8; [ $(runs) = 1 ] || stay", "one", restartPolicy="Always")])

# Signals, grace periods and restarts.
pod("grace-period", container(STUBBORN), terminationGracePeriodSeconds=15, then=DELETE)
pod("grace-of-request", container(STUBBORN), then=[("DELETE", "pods/{}?gracePeriodSeconds=5", None)])
pod("deadline", container(SERVER), activeDeadlineSeconds=15)
pod("back-off", container("note start; [ $(runs) != 4 ] || stay; exit 1"))
pod("on-failure", container("note start; [ $(runs) = 2 ]"), restartPolicy="OnFailure")
pod("last-words", container("note start; echo file >/dev/termination-log"),
    container("echo log; exit 2", "second", terminationMessagePolicy="FallbackToLogsOnError"), restartPolicy="Never")
pod("no-such-command", container("", command=["/missing"]), restartPolicy="Never")
pod("no-such-secret", container(SERVER, envFrom=[{"secretRef": {"name": "missing"}}]))
pod("root-refused", container(SERVER, securityContext={"runAsNonRoot": True}))

# Environment, mounts and limits. tests/twins covers the owners and updates of mounted files.
LIMITS = {"requests": {"cpu": "50m", "memory": "32Mi"}, "limits": {"cpu": "500m", "memory": "64Mi"}}
task("environment", "tr '\\0' '\\n' </proc/1/environ | sort", resources=LIMITS, envFrom=[{"prefix": "FROM_", "configMapRef": {"name": "fixed"}}], env=[
    {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
    {"name": "CPUS", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
    {"name": "JOINED", "value": "$(NODE) $$(NODE) $(UNKNOWN) $(FROM_key)"}])
task("names", "hostname; hostname -f; sed 's/^10.42[0-9.]*/POD/' /etc/hosts /etc/resolv.conf",
     {"hostname": "host", "subdomain": "sub", "hostAliases": [{"ip": "192.0.2.1", "hostnames": ["a", "b"]}], "dnsConfig": {"options": [{"name": "edns0"}]}})
task("mounts", "awk '{ print $2, $3, substr($4, 1, 2) }' /proc/mounts | sort; df /v /dev/shm",
     {"volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}]}, mounts=VOLUME, resources=LIMITS, securityContext={"readOnlyRootFilesystem": True})
task("process", "umask; ulimit -n; grep -E '^(Cap|NoNew|Seccomp:|THP)' /proc/1/status; cat /proc/1/oom_score_adj",
     securityContext={"allowPrivilegeEscalation": False, "capabilities": {"drop": ["NET_RAW"]}, "seccompProfile": {"type": "RuntimeDefault"}})
task("limits", "cd /sys/fs/cgroup; grep . cpu/cpu.shares cpu/cpu.cfs_quota_us memory/memory.*limit_in_bytes /proc/1/oom_score_adj", resources=LIMITS)
pod("out-of-memory", container("note start; sleep 3; exec tail /dev/zero", resources=LIMITS), restartPolicy="Never")
