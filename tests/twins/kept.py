"""The differences that fail no twin. Each entry is a reason, and a pattern for the line "SIDE SUBJECT: FACT".

A fault is mended, and never listed here. The reference names each deliberate difference.
"""
import re
from collections.abc import Callable

import situations
from situations import Situation

DELIBERATE = {
    "No kubelet of ours reads this annotation":
        r"upstream Node/\S+: metadata.annotations.node.alpha.kubernetes.io/ttl=",
    "A Pod on a silent node says why it is not ready":
        r"\w+ Pod/[^:]+: status.conditions.Ready=False( NodeNotReady)?$",
    "While Pods hold up a Namespace's deletion, upstream reports that nothing remains":
        r"\w+ Namespace/\S+: status.conditions.Namespace(Content|Finalizers)Remaining=",
    "A Job without labels does not get those of its selector":
        r"upstream Job/[^:]+: metadata.labels.(batch.kubernetes.io/)?(job-name|controller-uid)=",
    "A budget that cannot be calculated still updates observedGeneration":
        r"Sampan PodDisruptionBudget/\S+: status.isCurrent=True|upstream PodDisruptionBudget/\S+: status.isCurrent=",
    "A NoExecute taint leaves a terminating Pod alone":
        r"upstream Pod/[^:]+ terminating: status.conditions.DisruptionTarget=True DeletionByTaintManager",
    "A container always shows its last run, which upstream often forgets":
        r"Sampan Container/\S+: lastState=",
    "fsGroup leaves the read-only top directory of these volumes alone, and anyone may enter it":
        r"\w+ Process/\S+: directory=\S+ drwxrw[sx]rw[tx] 0:\d+ \((configMap|secret|downwardAPI|projected)\)$",
    "Downward API volumes are on the disk":
        r"\w+ Process/\S+: filesystem=\S+ \w+ \(downwardAPI\)$",
    "What a Pod leaves behind is removed at once, and by upstream up to minutes later":
        r"upstream Leftover/",
    "The Node has Sampan's own role, annotations and condition, and no kubelet of ours reads the TTL":
        r"Sampan Node: (annotation=sampan.io/|label=node-role.kubernetes.io/|NodeCheckFailed=)"
        r"|upstream Node: annotation=node.alpha.kubernetes.io/ttl$",
    "The runtime's version keeps the suffix of its distribution":
        r"upstream Node: nodeInfo.containerRuntimeVersion=containerd://1.6.20$"
        r"|Sampan Node: nodeInfo.containerRuntimeVersion=containerd://1.6.20~",
    "cAdvisor's series are absent for the cgroups of Pods and of the node, and for a sandbox but for its network":
        r"upstream Metric/metrics/cadvisor/\w+: labels=(cpu,|device,)?id(,interface|,namespace,pod=\S+)?$"
        r"|upstream Metric/metrics/cadvisor/(?!container_network)\w+: labels=(cpu,)?id,image,name,namespace,pod=",
    "These series have fewer labels":
        r"upstream Metric/metrics/(cadvisor/machine_\w+: labels=boot_id,machine_id,system_uuid"
        r"|volume_manager_total_volumes: labels=plugin_name,state)$"
        r"|Sampan Metric/metrics/(cadvisor/machine_\w+: labels=boot_id|volume_manager_total_volumes: labels=state)$",
    "Each container has the size of its writable layer, and each claim that of its file system":
        r"Sampan Metric/metrics/(cadvisor/container_fs_usage_bytes|kubelet_volume_stats_\w+): ",
}

# The twins run upstream's 1.34, and we serve 1.37.
NEWER = {
    "A claim has the condition Unused":
        r"Sampan PersistentVolumeClaim/\S+: status.conditions.Unused=",
    "A StatefulSet has maxUnavailable, which defaults to 1":
        r"Sampan StatefulSet/\S+: spec.updateStrategy.rollingUpdate.maxUnavailable=1$",
    "Suspending a Job clears its start time":
        r"upstream Job/\S+ suspended: status.startTime=",
    "A Node declares its features":
        r"Sampan Node: status=declaredFeatures$",
}

# In the Compose twin, upstream is Docker.
COMPOSE = {
    "The default host name is the Pod's name, and not the container's ID":
        r"upstream (App|Network)/\w+: (env='HOSTNAME|hostname)=[0-9a-f]{12}\b"
        r"|Sampan (App|Network)/\w+: (env='HOSTNAME|hostname)=(web|db|worker)-(\d|(\w+-)?\w{5})'?$",
    "A container has the variables of Kubernetes, and those from which the hidden words of its commands are read":
        r"Sampan App/\w+: env='(KUBERNETES|COMPOSE)_",
    "A service on the host's network sees the interfaces of its own engine":
        r"upstream Network/web: interfaces=.*\bdocker0 |Sampan Network/web: interfaces=.*\bsampan0 ",
    "A service has one interface for all its networks":
        r"upstream Network/\w+: interfaces=eth0 eth1 lo( tunnel)?$|Sampan Network/\w+: interfaces=eth0 lo( tunnel)?$",
    "A tmpfs without a mode has 1777, and not the mode of the image's directory":
        r"upstream Files/\w+: file=/run drwxr-xr-x 0:0$|Sampan Files/\w+: file=/run drwxrwxrwt 0:0$",
    "A tmpfs without a size has that of the memory limit, towards which it counts on both sides":
        r"upstream App/\w+: size=/(cache|run|tmp) tmpfs \d{4,} MiB$"
        r"|Sampan App/\w+: size=/(cache|run|tmp) tmpfs (64|80|128|144|160) MiB$",
    "A new volume that gets nothing from the image has mode 0777":
        r"upstream Files/\w+: file=/(www|srv/files/modules) drwxr-xr-x 0:0$"
        r"|Sampan Files/\w+: file=/(www|srv/files/modules) drwxrwxrwx 0:0$",
    "The copy of a secret's or config's file that all may read is root's":
        r"upstream Files/\w+: file=/(run/secrets/public|conf/config.ini) -rw-r--r-- 1000:1000$"
        r"|Sampan Files/\w+: file=/(run/secrets/public|conf/config.ini) -r--r--r-- 0:0$",
    "Every secret and config is read-only, as the specification has it":
        r"Sampan App/\w+: mount=/(run/secrets/token|conf/inline) ro$",
    "/etc/hosts is writable for root under `read_only` too":
        r"upstream App/\w+: mount=/etc/hosts ro$|Sampan App/\w+: mount=/etc/hosts rw$",
}

# The pattern is for a fact, and holds only for the subjects that the function returns.
Conditional = dict[str, tuple[str, Callable[[Situation], set[str]]]]

DELIBERATE_IN_PLACES: Conditional = {
    "The mount point of a nested volume is made only when its container starts":
        (r"directory=\S+/(below|in\d+) ", situations.processes_beside_idle_container),
    "An evicted Pod is Failed, and keeps the states and logs of its containers":
        (r"(phase|reason|Initialized|Ready|ContainersReady|state|lastState|restartCount)=|kubectl\?",
         situations.evicted_pods),
    "A stopped Pod that waits for its driver keeps its status and logs, where upstream may fall back to Pending":
        (r"(phase|Initialized|Ready|ContainersReady|state|lastState|restartCount|ready)=|kubectl\?",
         situations.pods_awaiting_driver),
    "A deleted Pod stays while its driver is still mounting, and on upstream only once that call has timed out":
        (r"", situations.pods_deleted_in_delayed_mount),
    "While a driver is still mounting one volume of a Pod, `fsGroup` is not yet applied to the others":
        (r"(directory|file)=/inline", situations.disk_in_delayed_mount),
    "Disk pressure also removes the previous run of a container that stays":
        (r"kubectl\?previous=", situations.logs_after_disk_pressure),
    "Images from archives outlast disk pressure, so the Node still lists some":
        (r"status=images$", situations.node_emptied_by_upstream),
    "After a restart, the claim of a terminating Pod has no metrics":
        (r"labels=", situations.metrics_of_terminating_claim),
    "The log of the previous run is there, which upstream often forgets":
        (r"kubectl\?previous=", situations.logs_forgotten_by_upstream),
    "A metric that no dashboard of Pods or volumes needs may be absent, and some appear only once they count something":
        (r"labels=", situations.optional_metrics_of_one_side),
    "Newer: a Pod reports its sandbox before it pulls an image":
        (r"PodReadyToStartContainers=", situations.pods_in_delayed_pull),
}

COMPOSE_IN_PLACES: Conditional = {
    "`domainname` is a part of the host name, and `hostname -s` and `hostname -f` print what they do under Docker":
        (r"(env='HOSTNAME|hostname)=\w+-host(\.example\.test)?'?$|domainname=", situations.services_with_domain),
    "The node's search domains follow those of `dns_search`":
        (r"address=nas( \S+)?$", situations.services_with_search_domain),
    "A service on an internal network reaches the published port of one that it may reach anyway":
        (r"page=\S+:PORT0/", situations.services_on_internal_network),
    "Services that share a network get no `init`, because they would see each other's processes; `up` warns of it":
        (r"is-pid-1=", situations.sharing_services_with_init),
    "A service with `network_mode: none` has an interface and an address, through which nothing passes":
        (r"interfaces=(eth0 )?lo$|own-name=", situations.services_without_network),
    "Services that share a network also share the sysctls of their IPC namespace":
        (r"sysctl=kernel/shmmax ", situations.services_sharing_sysctls),
    "A secret from a variable is there below a tmpfs too, which hides Docker's copy":
        (r"(file|line)=/run/secrets(/token)? ", situations.services_with_secret_below_tmpfs),
    "A secret gets the `uid` that the file names, where Docker gives it to the container's user":
        (r"file=/run/secrets/token -r-------- ", situations.services_with_owned_secret),
    "`shm_size` ends at the memory limit, towards which it counts on both sides":
        (r"size=/dev/shm tmpfs (64|80|128) MiB$", situations.services_with_more_shm_than_memory),
    "`volumes_from` passes on no secret or config, which the specification grants to each service by name":
        (r"(mount|file|line)=/(run/secrets|conf/key|conf/config\.ini)\b|file=/conf d", situations.heirs_of_secrets),
    "The alias of a link holds throughout the project":
        (r"page=http://sql:", situations.linked_services),
    "A link gives no default container name to a service that has a `container_name`":
        (r"page=http://\$NS-db-1:", situations.services_linked_to_renamed_one),
    "A completed service runs again only if it or its mounted files have changed":
        (r"line=done$", situations.tasks_done_more_often_by_docker),
}

# Where upstream's outcome depends on timing.
RACES: Conditional = {
    "A StatefulSet that is being deleted may or may not notice that its current revision is gone":
        (r"status.current(Revision|Replicas)=", situations.sets_losing_revisions),
    "Its status stops wherever it is once a revision is orphaned, or cannot be restored":
        (r"status\.", situations.sets_with_frozen_status),
    "A Namespace reports a failure once a Pod has outlasted its grace period":
        (r"status.conditions.NamespaceDeletionContentFailure=", situations.namespaces_awaiting_pods),
    "A budget that cannot be calculated keeps the counts of the last moment at which it could":
        (r"status.(currentHealthy|desiredHealthy|expectedPods)=", situations.failing_budgets),
    # Upstream looks a second after the deletion, and a simulated kubelet is faster than that.
    "The deleted Pods whose going completes a Job count as failed only if they have already ended when it looks":
        (r"status.failed=", situations.jobs_completed_by_deletion),
    "Docker may print a line of standard error inside a long one of standard output":
        (r"line=(\d+ characters|to stderr)$", situations.logs_split_by_docker),
}

# What a StatefulSet's Pods bear on. Other workloads are not among it.
AROUND_STATEFUL_SET = (r"StatefulSet/|ControllerRevision/|Pod/\w+-\d+ |PersistentVolume|Endpoint|PodDisruptionBudget/"
                       r"|Namespace/")

# Deliberate or newer differences after which the sides go separate ways, so that the scenario ends there. The pattern gives
# the subjects that may differ at that step: a difference in any other is still a failure.
PARTINGS: dict[str, tuple[str, Callable[[Situation], bool]]] = {
    "A StatefulSet deletes a finished Pod that it no longer needs, even if a lower one is unhealthy":
        (AROUND_STATEFUL_SET, situations.has_finished_surplus_pod),
    "A StatefulSet that is being deleted gets no new revision":
        (AROUND_STATEFUL_SET, situations.has_edited_deleting_set),
    "Which Pods a parallel StatefulSet still creates when the name of one is taken":
        (AROUND_STATEFUL_SET, situations.has_taken_name),
    "A StatefulSet's retention policy also reaches the claims of a Pod that is not ready":
        (AROUND_STATEFUL_SET, situations.has_other_owner_for_unready_pod),
    "Newer: maxUnavailable holds a parallel StatefulSet's rollout up while any Pod is down":
        (AROUND_STATEFUL_SET, situations.rolls_beside_unready_pod),
    "A volume that is being deleted is bound to its claim again if its claimRef is cleared":
        (r"PersistentVolume", situations.has_unbound_deleting_volume),
    # Any kind of workload may have had a Pod there.
    "The Pods of a silent node become unready even if it was not ready before":
        (r"", situations.has_silenced_unready_node),
    "The Pods of a node that reports Ready=False stay ready when the control plane restarts":
        (r"", situations.has_restarted_beside_unready_node),
    "A container that exits with 0 when its sandbox is replaced runs again, even behind init containers":
        (r"Pod/|Container/|Process/|Log/|Driver|Step/|Disk|Node: volume|VolumeAttachment",
         situations.has_restarted_behind_init_containers),
    "A Compose service that looks like a server is kept running without `restart: always` too; `up` warns of it":
        (r"App/web|Log/web|Files/|Network/|Port/|Directory", situations.has_revived_server),
    "`restart: true` in `depends_on` also restarts a service when its stopped dependency starts again":
        (r"Log/web|Files/|Directory", situations.has_started_followed_service),
}


def is_kept(line: str, situation: Situation) -> bool:
    line = " ".join(line.split())
    subject, _, fact = line.partition(" ")[2].partition(": ")
    return (any(re.match(pattern, line) for pattern in (DELIBERATE | NEWER | COMPOSE).values())
            or any(re.match(pattern, fact) and subject in subjects(situation)
                   for pattern, subjects in (DELIBERATE_IN_PLACES | COMPOSE_IN_PLACES | RACES).values()))


def parting(lines: list[str], situation: Situation) -> str | None:
    """The reason for which the sides have parted, if it is a kept one and accounts for all these lines."""
    subjects = [line.split(maxsplit=1)[1] for line in lines]
    return next((reason for reason, (pattern, applies) in PARTINGS.items()
                 if applies(situation) and all(re.match(pattern, subject) for subject in subjects)), None)
