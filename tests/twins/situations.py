"""The conditions under which some entries of kept.py hold."""
import re
from dataclasses import dataclass

from scenario import Facts, Scenario

# The kubelet's metrics that dashboards and autoscalers of Pods and volumes rest on.
REQUIRED_METRICS = re.compile(
    r"/((container|pod|node)_(cpu_usage_seconds_total|memory_working_set_bytes)|container_start_time_seconds"
    r"|container_memory_(cache|rss|swap|usage_bytes)|container_network_\w+|container_cpu_cfs_\w+|container_oom_events_total"
    r"|machine_(cpu_cores|memory_bytes)|kubelet_(node_name|running_pods|running_containers|volume_stats_\w+))$")


@dataclass(frozen=True)
class Situation:
    """The steps so far, and each side's facts after them."""

    steps: Scenario
    theirs: Facts
    ours: Facts

    def has_deleted(self, kind: str | None = None, policy: str | None = None) -> bool:
        deletions = (step for step in self.steps if step.verb == "delete" and kind in (None, step.kind))
        return any(policy in (None, step.arguments.get("propagationPolicy")) for step in deletions)


def find(facts: Facts, pattern: str) -> set[str]:
    """What the pattern's first group matches, in any of the facts."""
    return {match[1] for fact in facts if (match := re.match(pattern, fact))}


def number(facts: Facts, subject: str, path: str) -> int:
    return sum(map(int, find(facts, rf"{subject}: {path}=(\d+)$")))


def deleting(situation: Situation, kind: str) -> set[str]:
    return find(situation.theirs & situation.ours, rf"({kind}/[^:]+): metadata.deletionTimestamp=")


def parallel_sets(situation: Situation) -> set[str]:
    """The names of those that are not being deleted."""
    names = find(situation.theirs, r"StatefulSet/(\w+): spec.podManagementPolicy=Parallel")
    return {name for name in names if f"StatefulSet/{name}" not in deleting(situation, "StatefulSet")}


def unready_pods(facts: Facts, set_pattern: str) -> set[str]:
    """The names of a StatefulSet's Pods that are not ready, or are terminating."""
    return find(facts, rf"Pod/({set_pattern}-\d+) [^:]+ (Pending|Running|Failed|Succeeded|terminating): kind=Pod")


def sets_losing_revisions(situation: Situation) -> set[str]:
    return deleting(situation, "StatefulSet") if situation.has_deleted(policy="Foreground") else set()


def sets_with_frozen_status(situation: Situation) -> set[str]:
    is_frozen = situation.has_deleted("StatefulSet", "Orphan") or situation.has_deleted("Namespace")
    return deleting(situation, "StatefulSet") if is_frozen else set()


def namespaces_awaiting_pods(situation: Situation) -> set[str]:
    return deleting(situation, "Namespace") if deleting(situation, "Pod") else set()


def failing_budgets(situation: Situation) -> set[str]:
    pattern = r"(PodDisruptionBudget/\w+): status.conditions.DisruptionAllowed=False SyncFailed"
    return find(situation.theirs & situation.ours, pattern)


def jobs_completed_by_deletion(situation: Situation) -> set[str]:
    """The complete Jobs in a deleted Namespace that needed only one success, and do not count a terminating Pod as failed."""
    common = situation.theirs & situation.ours
    complete = find(common, r"(Job/[^:]+): status.conditions.Complete=True")
    awaiting_failure = find(common, r"(Job/[^:]+): spec.podReplacementPolicy=Failed")
    with_completions = find(common, r"(Job/[^:]+): spec.completions=")
    return (complete & awaiting_failure) - with_completions if situation.has_deleted("Namespace") else set()


def processes_beside_idle_container(situation: Situation) -> set[str]:
    """One that has not started yet, or that has completed and does not start again after a boot."""
    states = "waiting (CreateContainerConfigError|PodInitializing|ErrImagePull)|terminated Completed"
    pods = find(situation.theirs & situation.ours, rf"Container/([^/]+)/\w+: state=({states})")
    return {process for pod in pods for process in find(situation.theirs, rf"(Process/{pod}/\w+): ")}


def evicted_pods(situation: Situation) -> set[str]:
    """The subjects of those that Sampan has evicted, and that have ended on upstream too."""
    pods = (find(situation.ours, r"Pod/(\w+): reason=Evicted$")
            & find(situation.theirs, r"Pod/(\w+): phase=(Failed|Succeeded)$"))
    return subjects_of(situation, pods)


def subjects_of(situation: Situation, pods: set[str]) -> set[str]:
    return {subject for pod in pods for subject in find(situation.ours, rf"((Pod|Container|Log)/{pod}(/\w+)?): ")}


def pods_awaiting_driver(situation: Situation) -> set[str]:
    """The subjects of those that terminate on both sides, with no process, during an outage of the driver."""
    verbs = [step.verb for step in situation.steps if step.kind == "Driver"]
    if not verbs or verbs[-1] in ("install", "recover"):
        return set()
    terminating = find(situation.theirs & situation.ours, r"Pod/(\w+): terminating=True")
    return subjects_of(situation, terminating - find(situation.theirs | situation.ours, r"Process/(\w+)/"))


def is_mount_delayed(situation: Situation) -> bool:
    last = next((step for step in reversed(situation.steps) if step.kind == "Driver"), None)
    return last is not None and last.verb == "delay" and last.arguments["operation"] in ("Stage", "Publish")


def disk_in_delayed_mount(situation: Situation) -> set[str]:
    """The disk, while a Pod that has not started waits for its driver."""
    is_pending = find(situation.theirs & situation.ours, r"Pod/(second): phase=Pending")
    return {"Disk"} if is_pending and is_mount_delayed(situation) else set()


def pods_deleted_in_delayed_mount(situation: Situation) -> set[str]:
    """The subjects of one that is gone on upstream, and terminates on Sampan while its volume is being mounted."""
    if not is_mount_delayed(situation):
        return set()
    terminating = find(situation.ours, r"Pod/(second): terminating=True")
    return subjects_of(situation, terminating - find(situation.theirs, r"Pod/(\w+): "))


def logs_after_disk_pressure(situation: Situation) -> set[str]:
    had_pressure = any(step.verb == "fill-disk" for step in situation.steps)
    return find(situation.ours, r"(Log/\S+): kubectl\?previous=true=none$") if had_pressure else set()


def node_emptied_by_upstream(situation: Situation) -> set[str]:
    had_pressure = any(step.verb == "fill-disk" for step in situation.steps)
    return {"Node"} if had_pressure and "Node: status=images" in situation.ours else set()


def metrics_of_terminating_claim(situation: Situation) -> set[str]:
    is_terminating = "Pod/first: terminating=True" in situation.theirs & situation.ours
    return find(situation.theirs, r"(Metric/metrics/kubelet_volume_stats_\w+): ") if is_terminating else set()


def logs_forgotten_by_upstream(situation: Situation) -> set[str]:
    return find(situation.theirs, r"(Log/\S+): kubectl\?previous=true=none$")


def optional_metrics_of_one_side(situation: Situation) -> set[str]:
    theirs, ours = (find(facts, r"(Metric/\S+): ") for facts in (situation.theirs, situation.ours))
    return {subject for subject in theirs ^ ours if subject in ours or not REQUIRED_METRICS.search(subject)}


def pods_in_delayed_pull(situation: Situation) -> set[str]:
    verbs = [step.verb for step in situation.steps if step.kind == "Registry"]
    return {"Pod/second"} if verbs == ["delay"] else set()


def has_finished_surplus_pod(situation: Situation) -> bool:
    """Whether only upstream has kept a finished Pod outside its StatefulSet's ordinals."""
    only_theirs = situation.theirs - situation.ours
    for pod in find(only_theirs, r"Pod/(\w+-\d+) .* (Failed|Succeeded): metadata.ownerReferences=.*kind=StatefulSet"):
        name, ordinal = pod.split("-")
        start = number(situation.theirs, f"StatefulSet/{name}", "spec.ordinals.start")
        if not 0 <= int(ordinal) - start < number(situation.theirs, f"StatefulSet/{name}", "spec.replicas"):
            return True
    return False


def has_edited_deleting_set(situation: Situation) -> bool:
    last = situation.steps[-1]
    is_edit = last.verb == "roll-back" or (last.verb == "patch" and "template" in last.arguments.get("spec", {}))
    return is_edit and f"{last.kind}/{last.name}" in deleting(situation, "StatefulSet")


def has_taken_name(situation: Situation) -> bool:
    """Whether more Pods have the names of a parallel StatefulSet than it owns, on both sides."""
    def is_short(facts: Facts, name: str) -> bool:
        pods = find(facts, rf"Pod/({name}-\d+) [^:]+: kind=Pod")
        return len(pods) > number(facts, f"StatefulSet/{name}", "status.replicas")

    return any(is_short(situation.theirs, name) and is_short(situation.ours, name) for name in parallel_sets(situation))


def has_other_owner_for_unready_pod(situation: Situation) -> bool:
    """Whether only upstream has left a claim to a Pod that is not ready, or is terminating."""
    only_theirs = situation.theirs - situation.ours
    owners = find(only_theirs, r"PersistentVolumeClaim/data-(\w+-\d+): metadata.ownerReferences=.*kind=Pod")
    return bool(owners & unready_pods(situation.theirs & situation.ours, r"\w+"))


def rolls_beside_unready_pod(situation: Situation) -> bool:
    """Whether only Sampan has kept a ready Pod of an unfinished parallel rollout, in which another Pod is down."""
    def is_held_up(name: str) -> bool:
        ours, subject = situation.ours, f"StatefulSet/{name}"
        is_unfinished = number(ours, subject, "status.updatedReplicas") < number(ours, subject, "spec.replicas")
        spared = find(ours - situation.theirs, rf"Pod/({name}-\d+) [^:]+ ready since \d+: kind=Pod")
        return is_unfinished and bool(spared) and bool(unready_pods(ours, name))

    return any(map(is_held_up, parallel_sets(situation)))


def has_unbound_deleting_volume(situation: Situation) -> bool:
    """Whether the last step has cleared the claimRef of such a volume, and upstream has then removed it."""
    last = situation.steps[-1]
    subject = f"PersistentVolume/{last.name}"
    return (last.verb == "patch" and last.arguments.get("spec") == {"claimRef": None}
            and f"{subject}: deleted" in situation.theirs
            and f"{subject}: status.phase=Bound" in situation.ours)


def has_silenced_unready_node(situation: Situation) -> bool:
    """Whether the last step has silenced a node that was not ready, and on which upstream still has a ready Pod."""
    last = situation.steps[-1]
    reports = [step.arguments["ready"] for step in situation.steps if (step.verb, step.name) == ("report", last.name)]
    ready_pods = find(situation.theirs, rf"(Pod/.* {re.escape(last.name)} Running ready) [^:]+: kind=Pod")
    return last.verb == "power-off" and reports[-1:] == [False] and bool(ready_pods)


def has_restarted_beside_unready_node(situation: Situation) -> bool:
    """Whether the last step has restarted the control plane, and only Sampan still has a ready Pod on a node that is not ready."""
    last_reports = {step.name: step.arguments["ready"] for step in situation.steps if step.verb == "report"}
    with_ready_pods = find(situation.ours - situation.theirs, r"Pod/.* (\S+) Running ready [^:]+: kind=Pod")
    return situation.steps[-1].verb == "restart" and any(last_reports.get(node) is False for node in with_ready_pods)


def has_restarted_behind_init_containers(situation: Situation) -> bool:
    """Whether, after the last step has killed its sandbox, only upstream has left such a container completed."""
    last = situation.steps[-1]
    pod = last.name.partition("/")[0]
    specs = [step.arguments["spec"] for step in situation.steps
             if (step.verb, step.kind, step.name) == ("create", "Pod", pod)]
    if last.verb != "kill-sandbox" or not specs or specs[-1]["restartPolicy"] != "OnFailure" or not specs[-1]["initContainers"]:
        return False

    completed = find(situation.theirs, rf"Container/{pod}/(\w+): state=terminated Completed 0")
    return bool(completed & find(situation.ours, rf"Container/{pod}/(\w+): state=running"))


def services_with(situation: Situation, key: str) -> set[str]:
    return {step.name for step in situation.steps if step.verb == "set" and key in step.arguments}


def in_networks_of(names: set[str], *kinds: str) -> set[str]:
    """The subjects of these services, and of the one that may share a network with them."""
    return {f"{kind}/{name}" for name in names | ({"side"} if "web" in names else set()) for kind in kinds}


def services_with_domain(situation: Situation) -> set[str]:
    return in_networks_of(services_with(situation, "domainname"), "App", "Network")


def services_with_search_domain(situation: Situation) -> set[str]:
    return in_networks_of(services_with(situation, "dns_search"), "Network")


def services_on_internal_network(situation: Situation) -> set[str]:
    return {f"Network/{step.name}" for step in situation.steps if set(step.arguments.get("networks", {})) == {"back"}}


def sharing_services_with_init(situation: Situation) -> set[str]:
    is_shared = "side" in services_with(situation, "network_mode")
    return {f"App/{name}" for name in services_with(situation, "init") if is_shared}


def services_without_network(situation: Situation) -> set[str]:
    return {f"Network/{step.name}" for step in situation.steps if step.arguments.get("network_mode") == "none"}


def services_sharing_sysctls(situation: Situation) -> set[str]:
    return {"Network/side"} if "web" in services_with(situation, "sysctls") else set()


def services_with_secret_below_tmpfs(situation: Situation) -> set[str]:
    """Only those that have the secret under Sampan, and lack it under Docker."""
    pattern = r"(Files/\w+): line=/run/secrets/token "
    with_tmpfs = {f"Files/{step.name}" for step in situation.steps if "/run" in step.arguments.get("tmpfs", [])}
    return (find(situation.ours, pattern) - find(situation.theirs, pattern)) & with_tmpfs


def services_with_owned_secret(situation: Situation) -> set[str]:
    """Only those whose secret has the generator's `uid` under Sampan."""
    return find(situation.ours, r"(Files/\w+): file=/run/secrets/token -r-------- 33:0$")


def services_with_more_shm_than_memory(situation: Situation) -> set[str]:
    large = {f"App/{step.name}" for step in situation.steps if step.arguments.get("shm_size") == "128mb"}
    return large & find(situation.ours, r"(App/\w+): cgroup=memory/memory.limit_in_bytes \d{8}$")


def heirs_of_secrets(situation: Situation) -> set[str]:
    has_secrets = "web" in services_with(situation, "secrets") | services_with(situation, "configs")
    heirs = services_with(situation, "volumes_from") if has_secrets else set()
    return {f"{kind}/{name}" for name in heirs for kind in ("App", "Files")}


def tasks_done_more_often_by_docker(situation: Situation) -> set[str]:
    fact = "Log/task: line=done"
    return {"Log/task"} if 0 < situation.ours[fact] < situation.theirs[fact] else set()


def logs_split_by_docker(situation: Situation) -> set[str]:
    """The app's long line has 40,000 characters."""
    split = r"(Log/\w+): line=(?!40000 )\d+ characters"
    return find(situation.theirs, split) - find(situation.ours, split)


def linked_services(situation: Situation) -> set[str]:
    return {"Network/db"} if services_with(situation, "links") else set()


def services_linked_to_renamed_one(situation: Situation) -> set[str]:
    is_renamed = "db" in services_with(situation, "container_name")
    return {f"Network/{name}" for name in services_with(situation, "links") if is_renamed}


def has_revived_server(situation: Situation) -> bool:
    """Whether only Sampan has started `web` again, and its policy neither asks for that nor forbids it."""
    settings = [step.arguments for step in situation.steps if step.name == "web"]
    policies = [keys["restart"] for keys in settings if "restart" in keys]
    runs = [bool(find(facts, r"(App/web): ")) for facts in (situation.theirs, situation.ours)]
    return (situation.steps[-1].verb in ("signal", "power-cut") and policies[-1:] in ([None], ["on-failure"])
            and runs == [False, True])


def has_started_followed_service(situation: Situation) -> bool:
    """Whether the last step has started `db` after a `stop` of it alone, and `web` asks to restart with it."""
    dependencies = [step.arguments.get("depends_on", {}).get("db", {}) for step in situation.steps]
    commands = [(step.name, *step.arguments.get("words", ())) for step in situation.steps[-2:]]
    return (commands in ([("stop", "db"), ("start",)], [("stop", "db"), ("up", "-d")])
            and any(dependency.get("restart") for dependency in dependencies))
