//! No pod stays pending after a change that lets it fit. Random changes hit a running scheduler; after each, every
//! pending pod is decided again on a snapshot that is built from nothing.

use sampan_client::Resource;

use super::*;
use crate::decide::decide;
use crate::snapshot::tests::Random;

const SEEDS: u64 = 20;
const STEPS: usize = 60;

fn pick<const N: usize>(random: &mut Random, choices: [Value; N]) -> Value {
    choices[random.below(N as u64) as usize].clone()
}

fn app(random: &mut Random) -> Value {
    json!({"app": format!("app{}", random.below(2))})
}

fn zone(random: &mut Random) -> Value {
    json!(format!("zone{}", random.below(3)))
}

fn pod_spec(random: &mut Random) -> Value {
    let mut spec = asking(["0", "1", "2"][random.below(3) as usize]);
    spec["priority"] = json!(random.below(4) / 3);

    for _ in 0..random.below(3) {
        let key = pick(random, [json!("host"), json!("zone")]);
        let mut term = json!({"topologyKey": key, "labelSelector": {"matchLabels": app(random)}});
        let required = |term| json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        match random.below(8) {
            0 => spec["nodeSelector"] = json!({"zone": zone(random)}),
            1 => spec["tolerations"] = json!([{"operator": "Exists"}]),
            2 => spec["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]),
            3 => spec["affinity"]["podAffinity"] = required(term),
            4 => spec["affinity"]["podAntiAffinity"] = required(term),
            5 => {
                let claim = format!("data{}", random.below(2));
                spec["volumes"] =
                    json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
            }
            _ => {
                term["maxSkew"] = json!(1);
                term["whenUnsatisfiable"] = json!("DoNotSchedule");
                term["minDomains"] = json!(1 + random.below(3));
                term["nodeTaintsPolicy"] = pick(random, [json!("Honor"), json!("Ignore")]);
                spec["topologySpreadConstraints"] = json!([term]);
            }
        }
    }
    spec
}

impl World {
    /// Creates the object, or merges it into the existing one.
    async fn put<K: Resource>(&self, object: Value) {
        let typed: K = serde_json::from_value(object.clone()).unwrap();
        let namespace = typed.metadata().namespace.as_deref();
        let name = typed.metadata().name.as_deref().unwrap();
        if self
            .client
            .get_opt::<K>(namespace, name)
            .await
            .unwrap()
            .is_none()
        {
            self.client.create(&typed).await.unwrap();
            return;
        }
        let patch = Patch::Merge(object);
        self.client
            .patch::<K>(namespace, name, &patch)
            .await
            .unwrap();
        self.client
            .patch_status::<K>(namespace, name, &patch)
            .await
            .unwrap();
    }

    async fn delete_pod(&self, name: &str, grace_seconds: i64) {
        let options = DeleteOptions::default().grace_period(grace_seconds);
        self.client
            .delete::<Pod>(Some("ns"), name, &options)
            .await
            .unwrap();
    }

    async fn change_pod(&self, random: &mut Random) {
        let name = format!("pod{}", random.below(12));
        let metadata = json!({"name": name, "namespace": "ns", "labels": app(random)});
        if self.get(&name).is_none() {
            return self
                .put::<Pod>(json!({"metadata": metadata, "spec": pod_spec(random)}))
                .await;
        }
        match random.below(5) {
            0 | 1 => self.delete_pod(&name, 30).await,
            2 => self.delete_pod(&name, 0).await,
            3 => self.put::<Pod>(json!({"metadata": metadata})).await,
            _ => {
                self.put::<Pod>(json!({"metadata": metadata, "status": {"phase": "Succeeded"}}))
                    .await
            }
        }
    }

    async fn change_node(&self, random: &mut Random) {
        let name = format!("node{}", random.below(3));
        let exists = self
            .client
            .get_opt::<Node>(None, &name)
            .await
            .unwrap()
            .is_some();
        if exists && random.below(6) == 0 {
            self.client
                .delete::<Node>(None, &name, &DeleteOptions::default())
                .await
                .unwrap();
            // What the pod garbage collector does.
            for pod in self.server.all::<Pod>() {
                if pod.spec.unwrap().node_name.as_ref() == Some(&name) {
                    self.delete_pod(&pod.metadata.name.unwrap(), 0).await;
                }
            }
            return;
        }

        let labels = json!({"host": name, "zone": zone(random)});
        let mut node = json!({"metadata": {"name": name}});
        if !exists || random.below(3) == 0 {
            node["metadata"]["labels"] = labels;
        }
        if !exists || random.below(3) == 0 {
            node["status"] =
                json!({"allocatable": {"cpu": (1 + random.below(4)).to_string(), "pods": "5"}});
        }
        let taint = json!([{"key": "reserved", "effect": "NoSchedule"}]);
        node["spec"] = json!({"unschedulable": random.below(5) == 0,
            "taints": pick(random, [json!([]), json!([]), taint])});
        self.put::<Node>(node).await;
    }

    async fn change_storage(&self, random: &mut Random) {
        let number = random.below(2);
        let name = format!("data{number}");
        if random.below(2) == 0 {
            let mode = ["ReadWriteOnce", "ReadWriteOncePod"][number as usize];
            let claim = json!({"metadata": {"name": name, "namespace": "ns"},
                "spec": {"volumeName": name, "accessModes": [mode]}, "status": {"phase": "Bound"}});
            return self.put::<PersistentVolumeClaim>(claim).await;
        }
        let term = json!({"matchExpressions": [{"key": "zone", "operator": "NotIn", "values": [zone(random)]}]});
        let spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        self.put::<PersistentVolume>(json!({"metadata": {"name": name}, "spec": spec}))
            .await;
    }

    /// The pending pods, each with its decision in the current state.
    fn decide_pending(&self) -> Vec<(String, Decision)> {
        let mut pods = self.server.all::<Pod>();
        pods.retain(|pod| sampan_client::pod::phase(pod) != "Succeeded");
        let nodes: Vec<_> = self
            .server
            .all::<Node>()
            .into_iter()
            .map(Arc::new)
            .collect();
        let mut snapshot = crate::replacement::snapshot(&[], &nodes, pods.iter());
        for claim in self.server.all::<PersistentVolumeClaim>() {
            snapshot.volumes_mut().set_claim(&claim);
        }
        for volume in self.server.all::<PersistentVolume>() {
            snapshot.volumes_mut().set_volume(&volume);
        }

        let pending: Vec<_> = pods
            .iter()
            .map(PodInfo::new)
            .filter(|pod| pod.node_name.is_none())
            .collect();
        for pod in &pending {
            if let Some(node) = &pod.nominated_node {
                snapshot.nominate(Arc::new(pod.clone()), node.clone());
            }
        }
        pending
            .iter()
            .map(|pod| (pod.name.clone(), decide(&Request::new(pod, &snapshot))))
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn no_pod_stays_pending_once_it_fits() {
    let mut refusals = 0;
    for seed in 1..=SEEDS {
        let mut random = Random(seed * 7919);
        let world = World::start();
        for step in 0..STEPS {
            match random.below(10) {
                0..=2 => world.change_node(&mut random).await,
                3 => world.change_storage(&mut random).await,
                _ => world.change_pod(&mut random).await,
            }
            // The clock is paused, so this returns once the scheduler is idle, long before its periodic retry.
            tokio::time::sleep(Duration::from_millis(100)).await;

            for (pod, decision) in world.decide_pending() {
                assert!(
                    matches!(decision, Decision::Refuse { .. }),
                    "seed {seed}, step {step}: {pod} is pending despite {decision:?}; writes: {:#?}",
                    world.server.writes()
                );
                refusals += 1;
            }
        }
    }
    assert!(refusals > 1000, "only {refusals} pending pods were checked");
}
