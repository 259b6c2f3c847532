"""What programs do with the `kubernetes` package: `python.py KUBECONFIG` does what needs no node, `python.py KUBECONFIG POD` the rest.

Says what it did on its last line. On the line `restart`, the server has to be started again, and told by a line when it is ready.
"""
import sys
import threading
import time

from kubernetes import client, config, utils, watch
from kubernetes.client.exceptions import ApiException
from kubernetes.dynamic import DynamicClient
from kubernetes.dynamic.exceptions import ConflictError, NotFoundError
from kubernetes.stream import stream

NAMESPACE = "python"
GROUP = "python.test"
CRD = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": f"boats.{GROUP}"},
    "spec": {
        "group": GROUP,
        "names": {"kind": "Boat", "plural": "boats", "singular": "boat"},
        "scope": "Namespaced",
        "versions": [{
            "name": "v1", "served": True, "storage": True, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                "spec": {"type": "object", "properties": {"planks": {"type": "integer", "default": 3}, "crew": {
                    "type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"}}},
                "status": {"type": "object", "properties": {"afloat": {"type": "boolean"}}},
            }}},
        }],
    },
}


def refused(status, reason, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ApiException as error:
        assert (error.status, error.reason) == (status, reason), error
        return
    raise AssertionError(f"not refused: {call.__name__}{arguments}")


def config_map(name, **data):
    return client.V1ConfigMap(metadata=client.V1ObjectMeta(name=name, labels={"made-by": "python"}), data=data)


def typed(core):
    """Typed calls: the models refuse answers that lack what upstream always sends."""
    made = core.create_namespaced_config_map(NAMESPACE, config_map("a", key="one"))
    refused(409, "Conflict", core.create_namespaced_config_map, NAMESPACE, config_map("a"))
    refused(404, "Not Found", core.read_namespaced_config_map, "none", NAMESPACE)
    refused(422, "Unprocessable Entity", core.create_namespaced_config_map, NAMESPACE, config_map("Not_A_Name"))
    # A dictionary is a strategic merge patch, a list a JSON patch.
    patched = core.patch_namespaced_config_map("a", NAMESPACE, {"data": {"key": "two", "more": "x"}})
    patched = core.patch_namespaced_config_map("a", NAMESPACE, [{"op": "remove", "path": "/data/more"}])
    assert patched.data == {"key": "two"}, patched.data
    refused(409, "Conflict", core.replace_namespaced_config_map, "a", NAMESPACE, made)
    patched.data["key"] = "three"
    assert core.replace_namespaced_config_map("a", NAMESPACE, patched).data == {"key": "three"}
    for number in range(5):
        core.create_namespaced_config_map(NAMESPACE, config_map(f"page-{number}"))
    names, more = [], None
    while more != "":
        page = core.list_namespaced_config_map(NAMESPACE, label_selector="made-by=python", limit=2, _continue=more)
        names += [item.metadata.name for item in page.items]
        more = page.metadata._continue or ""
    assert names == ["a"] + [f"page-{number}" for number in range(5)], names


def workload():
    """A Deployment from text, read back as a model, scaled by its subresource."""
    text = {
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "web"}}, "template": {
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "web", "image": "none.test/web:1", "resources": {"requests": {"cpu": "0.5"}}}]}}},
    }
    utils.create_from_dict(client.ApiClient(), text, namespace=NAMESPACE)
    apps = client.AppsV1Api()
    web = apps.read_namespaced_deployment("web", NAMESPACE)
    container = web.spec.template.spec.containers[0]
    assert (web.spec.strategy.type, container.image_pull_policy) == ("RollingUpdate", "IfNotPresent"), web
    assert utils.parse_quantity(container.resources.requests["cpu"]) == utils.parse_quantity("500m")
    scaled = apps.patch_namespaced_deployment_scale("web", NAMESPACE, {"spec": {"replicas": 3}})
    assert scaled.spec.replicas == 3, scaled
    deadline = time.monotonic() + 60
    while (count := len(client.CoreV1Api().list_namespaced_pod(NAMESPACE, label_selector="app=web").items)) != 3:
        assert time.monotonic() < deadline, f"{count} Pods"
        time.sleep(0.05)


def every_kind():
    """Lists of all kinds that the models know. They read what the server has put there at its first start."""
    count = 0
    for name in dir(client):
        # Those of custom resources take any group, and are tried by name elsewhere. The models of the newer Events refuse those
        # that were recorded as older ones, which upstream serves in the same way.
        if not name.endswith("Api") or name in ("CustomObjectsApi", "EventsV1Api") or not hasattr(getattr(client, name), "get_api_resources"):
            continue
        api = getattr(client, name)()
        try:
            served = {resource.name for resource in api.get_api_resources().resources}
        except ApiException as error:
            assert error.status == 404, error
            continue
        for call in dir(api):
            plain = call.startswith("list_") and not call.startswith("list_namespaced") and not call.endswith("_with_http_info")
            if plain and not call.endswith("_without_preload_content") and served:
                try:
                    getattr(api, call)(limit=50)
                    count += 1
                except ApiException as error:
                    # A version of the group that is not served.
                    assert error.status == 404, (call, error)
    return count


def dynamic():
    """Kinds by discovery, custom ones among them; server-side apply."""
    found = DynamicClient(client.ApiClient())
    definitions = found.resources.get(api_version="apiextensions.k8s.io/v1", kind="CustomResourceDefinition")
    definitions.create(body=CRD)
    for event in definitions.watch(name=CRD["metadata"]["name"], timeout=60):
        if any(one.type == "Established" and one.status == "True" for one in event["object"].status.conditions or []):
            break
    found.resources.invalidate_cache()
    boats = found.resources.get(api_version=f"{GROUP}/v1", kind="Boat")

    def boat(**spec):
        return {"apiVersion": f"{GROUP}/v1", "kind": "Boat", "metadata": {"name": "sampan"}, "spec": spec}

    def apply(manager, **options):
        spec = options.pop("spec")
        return boats.server_side_apply(body=boat(**spec), namespace=NAMESPACE, field_manager=manager, **options)

    assert apply("one", spec={"crew": ["ann"]}).spec.planks == 3
    both = apply("two", spec={"crew": ["bob"], "planks": 4}, force_conflicts=True)
    assert sorted(both.spec.crew) == ["ann", "bob"], both
    try:
        apply("one", spec={"planks": 5})
        raise AssertionError("no conflict")
    except ConflictError as error:
        assert "two" in error.summary(), error.summary()
    assert apply("one", spec={"planks": 5}, force_conflicts=True).spec.to_dict() == {"crew": ["bob"], "planks": 5}
    merge = {"content_type": "application/merge-patch+json", "namespace": NAMESPACE, "name": "sampan"}
    assert boats.patch(body={"spec": {"crew": None}}, **merge).spec.to_dict() == {"planks": 5}
    assert boats.status.patch(body={"status": {"afloat": True}}, **merge).status.afloat is True
    boats.delete(name="sampan", namespace=NAMESPACE)
    try:
        boats.get(name="sampan", namespace=NAMESPACE)
        raise AssertionError("still there")
    except NotFoundError:
        pass
    definitions.delete(name=CRD["metadata"]["name"])


def watches(core):
    """A watch that the server ends goes on where it was; after a restart of the server, it may have to begin with a new list."""
    events, names, ended = [], set(), threading.Event()

    def secret(name):
        core.create_namespaced_secret(NAMESPACE, client.V1Secret(metadata=client.V1ObjectMeta(name=name), string_data={"a": "b"}))

    def follow():
        version, watcher = None, watch.Watch()
        while not ended.is_set():
            try:
                if version is None:
                    listed = core.list_namespaced_secret(NAMESPACE)
                    names.clear()
                    names.update(item.metadata.name for item in listed.items)
                    version = listed.metadata.resource_version
                for event in watcher.stream(core.list_namespaced_secret, NAMESPACE, resource_version=version, timeout_seconds=1):
                    name, version = event["object"].metadata.name, event["object"].metadata.resource_version
                    (names.discard if event["type"] == "DELETED" else names.add)(name)
                    events.append((event["type"], name))
                events.append("timeout")
            except ApiException as error:
                if error.status != 410:
                    raise
                version = None
            except Exception:  # the server is away: whatever the package's HTTP library says
                time.sleep(0.05)

    def until(what, check):
        deadline = time.monotonic() + 60
        while not check():
            assert thread.is_alive() and time.monotonic() < deadline, (what, events, names)
            time.sleep(0.05)

    thread = threading.Thread(target=follow, daemon=True)
    thread.start()
    secret("first")
    until("the server ends the watch", lambda: "timeout" in events)
    secret("second")
    until("the second one", lambda: "second" in names)
    told = [event for event in events if event != "timeout"]
    assert told in ([("ADDED", "first"), ("ADDED", "second")], [("ADDED", "second")]), told
    print("restart", flush=True)
    sys.stdin.readline()
    secret("third")
    core.delete_namespaced_secret("first", NAMESPACE)
    until("what there is after the restart", lambda: names == {"second", "third"})
    ended.set()


def without_a_node():
    core = client.CoreV1Api()
    core.create_namespace(client.V1Namespace(metadata=client.V1ObjectMeta(name=NAMESPACE)))
    me = client.AuthenticationV1Api().create_self_subject_review({}).status.user_info
    assert "system:masters" in me.groups, me
    typed(core)
    workload()
    lists = every_kind()
    dynamic()
    watches(core)
    core.delete_namespace(NAMESPACE, propagation_policy="Foreground")
    return f"typed and dynamic calls, {lists} kinds listed, apply with conflicts, a watch over a restart"


def with_a_node(pod):
    core = client.CoreV1Api()
    run = {"name": pod, "namespace": "default", "stdout": True, "stderr": True, "tty": False}
    said = stream(core.connect_get_namespaced_pod_exec, command=["sh", "-c", "echo out"], stdin=False, **run)
    assert said == "out\n", repr(said)
    return "exec"


if __name__ == "__main__":
    config.load_kube_config(sys.argv[1])
    print(with_a_node(sys.argv[2]) if len(sys.argv) > 2 else without_a_node())
