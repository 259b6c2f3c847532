//! Claims, the volumes they get, and what is in them.

use super::Space;
use crate::support::cluster::IMAGE;

const UNUSED: &str = "{.status.conditions[?(@.type=='Unused')].status}";

/// A folder of node `b`, as somebody at home would hand it out.
pub fn volumes(space: &Space<'_>) -> String {
    let folder = space.cluster.agent.data_dir.with_file_name("disk");
    let volume = |name: &str, size: &str| {
        format!(
            "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}}}, spec: {{storageClassName: manual, \
             capacity: {{storage: {size}}}, accessModes: [ReadWriteOnce], hostPath: {{path: '{}/{name}', type: DirectoryOrCreate}}}}}}\n---\n",
            folder.display()
        )
    };
    let claim = "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: data}\n\
         spec: {storageClassName: manual, accessModes: [ReadWriteOnce], resources: {requests: {storage: 3Gi}}}\n---\n";
    let pod = |name: &str, line: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: b, restartPolicy: Never, \
             terminationGracePeriodSeconds: 0, containers: [{{name: main, image: '{IMAGE}', command: [sh, -c, '{line}'], \
             volumeMounts: [{{name: v, mountPath: /data}}]}}], volumes: [{{name: v, persistentVolumeClaim: {{claimName: data}}}}]}}}}"
        )
    };
    // The claim and its Pod wait for a volume, and go on by themselves.
    space.apply(&format!(
        "{claim}{}",
        pod("writer", "echo kept > /data/file")
    ));
    space.becomes("persistentvolumeclaim data", "{.status.phase}", "Pending");
    let told = "get events -o jsonpath={.items[?(@.reason=='ProvisioningFailed')].message}";
    crate::support::eventually("an event says why", || {
        let text = space.kubectl(told);
        let says = text.contains("storageclass.storage.k8s.io \"manual\" not found");
        says.then_some(()).ok_or(text)
    });
    space.apply(&format!(
        "{}{}",
        volume("small", "1Gi"),
        volume("fits", "5Gi")
    ));
    space.becomes(
        "persistentvolumeclaim data",
        "{.status.phase}/{.spec.volumeName}/{.status.capacity.storage}",
        "Bound/fits/5Gi",
    );
    space.becomes("pod writer", "{.status.phase}", "Succeeded");
    space.apply(&pod("reader", "cat /data/file"));
    space.becomes("pod reader", "{.status.phase}", "Succeeded");
    assert_eq!(space.kubectl("logs reader").trim(), "kept");
    space.becomes("persistentvolumeclaim data", UNUSED, "True");
    space.becomes("persistentvolume small", "{.status.phase}", "Available");

    space.kubectl("delete pod writer reader");
    space.kubectl("delete persistentvolumeclaim data --timeout=180s");
    space.becomes("persistentvolume fits", "{.status.phase}", "Released");
    space.kubectl("delete persistentvolume small fits --timeout=180s");
    "2 volumes, 1 claim that waited, 2 Pods with the same data, released and removed".to_owned()
}

/// Folders of single nodes, for claims that wait for their first consumer: the scheduler looks for both at once.
pub fn late_volumes(space: &Space<'_>) -> String {
    let agent = space.cluster.agent.data_dir.with_file_name("late");
    std::fs::create_dir_all(agent.join("b")).unwrap();
    let class = "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata: {name: late}\n\
         provisioner: kubernetes.io/no-provisioner\nvolumeBindingMode: WaitForFirstConsumer\n---\n";
    let set = format!(
        "{{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: db}}, spec: {{serviceName: db, replicas: 1, \
         selector: {{matchLabels: {{app: db}}}}, template: {{metadata: {{labels: {{app: db}}}}, spec: {{\
         terminationGracePeriodSeconds: 0, containers: [{{name: main, image: '{IMAGE}', \
         command: [sh, -c, 'echo $HOSTNAME >> /data/file; sleep 3600'], \
         volumeMounts: [{{name: data, mountPath: /data}}]}}]}}}}, \
         volumeClaimTemplates: [{{metadata: {{name: data}}, spec: {{storageClassName: late, accessModes: [ReadWriteOnce], \
         resources: {{requests: {{storage: 1Gi}}}}}}}}]}}}}"
    );
    space.apply(&format!("{class}{set}"));
    let why = "{.status.conditions[?(@.type=='PodScheduled')].message}";
    crate::support::eventually("the Pod says why it has no node", || {
        let text = space.try_kubectl(&format!("get pod db-0 -o jsonpath={why}"))?;
        let says = text.contains("2 node(s) didn't find available persistent volumes to bind");
        says.then_some(()).ok_or(text)
    });
    space.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: late-b}}, spec: {{storageClassName: late, \
         capacity: {{storage: 2Gi}}, accessModes: [ReadWriteOnce], local: {{path: '{}'}}, \
         nodeAffinity: {{required: {{nodeSelectorTerms: [{{matchExpressions: [\
         {{key: kubernetes.io/hostname, operator: In, values: [b]}}]}}]}}}}}}}}",
        agent.join("b").display()
    ));
    space.becomes("pod db-0", "{.status.phase}/{.spec.nodeName}", "Running/b");
    space.becomes(
        "persistentvolumeclaim data-db-0",
        "{.status.phase}/{.spec.volumeName}",
        "Bound/late-b",
    );
    space.becomes("persistentvolumeclaim data-db-0", UNUSED, "False");
    // Its next life is where its data is.
    space.kubectl("delete pod db-0");
    space.becomes("pod db-0", "{.status.phase}/{.spec.nodeName}", "Running/b");
    crate::support::eventually("both lives wrote into the same file", || {
        let text = space.try_kubectl("exec db-0 -- cat /data/file")?;
        (text.lines().count() == 2).then_some(()).ok_or(text)
    });
    space.kubectl("delete statefulset db");
    space.kubectl("delete persistentvolumeclaim data-db-0 --timeout=180s");
    space.kubectl("delete persistentvolume late-b --timeout=180s");
    space.kubectl("delete storageclass late");
    "1 claim that waited for its Pod, 1 volume of node b, 2 lives of the Pod there".to_owned()
}
