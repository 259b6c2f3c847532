"""The differences that fail no twin. Each entry is a reason, and a pattern for the line "SIDE SUBJECT: FACT".

A fault is mended, and never listed here. The reference names each deliberate difference.
"""
import re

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
}

# The twins run upstream's 1.34, and we serve 1.37.
NEWER = {
    "A claim has the condition Unused":
        r"Sampan PersistentVolumeClaim/\S+: status.conditions.Unused=",
    "A StatefulSet has maxUnavailable, which defaults to 1":
        r"Sampan StatefulSet/\S+: spec.updateStrategy.rollingUpdate.maxUnavailable=1$",
    "Suspending a Job clears its start time":
        r"upstream Job/\S+ suspended: status.startTime=",
}


def is_kept(line: str) -> bool:
    return any(re.match(pattern, " ".join(line.split())) for pattern in (DELIBERATE | NEWER).values())
