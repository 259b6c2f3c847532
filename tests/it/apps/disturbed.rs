//! Controllers that are killed, refused and robbed of what they work on: they lose nothing, do nothing twice, say why they
//! are stuck, and go on by themselves. The test plays the nodes: Pods run, or end, as soon as they are there.

mod definitions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sampan_client::{Client, Error, ListParams, Patch, Resource};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::support::process::ControlPlane;
use crate::support::rest::Rest;
use crate::support::webhook::{Webhook, admission};
use crate::support::{PATIENCE, attempt, eventually, long, run, seed_or};

const PART: &str = "kube-controller-manager";
const COMPLETIONS: usize = 12;
/// Pauses that double from milliseconds allow no more tries than this in one run of the controllers, however slow it is.
const MOST_TRIES: usize = 40;
/// Names of Deployments and StatefulSets.
const MANY: [&str; 3] = ["a", "b", "c"];

fn template(name: &str, image: u32) -> Value {
    json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "main", "image": format!("i:{image}")}]}})
}

fn deployment(namespace: &str, name: &str, replicas: u32) -> String {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"namespace": namespace, "name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template(name, 1)}})
    .to_string()
}

/// The StatefulSet beside the Deployment of this name.
fn set_of(name: &str) -> String {
    format!("{name}-set")
}

fn stateful_set(name: &str) -> String {
    let name = &set_of(name);
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name},
        "spec": {"replicas": 2, "serviceName": name, "selector": {"matchLabels": {"app": name}}, "template": template(name, 1)}})
    .to_string()
}

fn job(name: &str) -> String {
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
        "spec": {"completions": COMPLETIONS, "parallelism": 3, "completionMode": "Indexed",
            "template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "i"}]}}}})
    .to_string()
}

/// The API server may be away for a moment.
async fn insist<T>(mut call: impl AsyncFnMut() -> Result<T, Error>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match call().await {
            Ok(value) => return value,
            Err(error) if Instant::now() > deadline => panic!("{error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

async fn all<K: Resource>(client: &Client) -> Vec<K> {
    insist(async || client.list::<K>(None, &ListParams::default()).await).await
}

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// Uids of the pods that worked on an index of a Job.
type Work = BTreeMap<(String, String), BTreeSet<String>>;

/// What nodes do, until there is nothing left to do for them.
async fn play_nodes(client: Client, ends: Arc<AtomicBool>) -> Work {
    let mut work = Work::new();
    while !ends.load(Ordering::Relaxed) {
        for pod in all::<Pod>(&client).await {
            let metadata = &pod.metadata;
            let index = label(metadata, "batch.kubernetes.io/job-completion-index");
            if let (Some(job), Some(index)) = (label(metadata, "job-name"), index) {
                let workers = work.entry((job.to_owned(), index.to_owned())).or_default();
                workers.insert(metadata.uid.clone().unwrap());
            }
            let phase = pod
                .status
                .as_ref()
                .and_then(|status| status.phase.as_deref());
            if phase != Some("Pending") {
                continue;
            }
            let status = match index {
                Some(_) => json!({"phase": "Succeeded"}),
                None => {
                    json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]})
                }
            };
            let change = Patch::Merge(json!({"metadata": {"uid": metadata.uid}, "status": status}));
            let namespace = metadata.namespace.as_deref();
            let name = metadata.name.as_deref().unwrap();
            // Gone meanwhile, or seen again at the next look.
            let _written = client.patch_status::<Pod>(namespace, name, &change).await;
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    work
}

struct Scene {
    plane: ControlPlane,
    client: Client,
    runtime: Runtime,
    random: StdRng,
    /// Of the process, and of its controllers alone.
    restarts: [usize; 2],
    edits: usize,
    jobs: usize,
}

impl Scene {
    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.plane.sampan.kubectl(arguments))
    }

    /// Gives the controllers work, and returns when they are in the middle of it.
    fn load(&mut self) {
        self.jobs += 1;
        let name = format!("job-{}", self.jobs);
        self.plane.sampan.apply(&job(&name));
        for _ in 0..self.random.random_range(2..6) {
            self.runtime.handle().clone().block_on(self.edit());
        }
        let begun = self.random.random_range(1..COMPLETIONS / 2);
        eventually("the Job is under way", || {
            let pods = self.runtime.block_on(all::<Pod>(&self.client));
            let own = pods
                .iter()
                .filter(|pod| label(&pod.metadata, "job-name") == Some(&name));
            is(own.take(begun).count(), begun)
        });
    }

    fn kill(&mut self) {
        self.plane.sampan.kill();
        self.plane.start_again();
        eventually("the API server answers", || {
            attempt(&mut self.plane.sampan.kubectl("get namespace default"))
        });
        self.restarts[0] += 1;
    }

    fn restart_controllers(&mut self) {
        let sampan = &self.plane.sampan;
        sampan.fail(PART);
        eventually("the controllers are down", || {
            let down = format!("sampan_part_up{{part=\"{PART}\"}} 0");
            is(self.kubectl("get --raw /metrics").matches(&down).count(), 1)
        });
        sampan.heal(PART);
        self.restarts[1] += 1;
    }

    /// Until an event says so.
    fn told(&self, namespace: &str, reason: &str, why: &str) {
        let tells = |event: &Event| {
            event.metadata.namespace.as_deref() == Some(namespace)
                && event.reason.as_deref() == Some(reason)
                && event
                    .message
                    .as_ref()
                    .is_some_and(|text| text.contains(why))
        };
        eventually(&format!("an event in {namespace} says {why}"), || {
            let events = self.runtime.block_on(all::<Event>(&self.client));
            events
                .iter()
                .any(tells)
                .then_some(())
                .ok_or("none does".to_owned())
        });
    }

    async fn edit(&mut self) {
        self.edits += 1;
        let name = MANY[self.random.random_range(0..MANY.len())];
        let is_set = self.random.random_ratio(1, 2);
        let name = if is_set {
            set_of(name)
        } else {
            name.to_owned()
        };
        let spec = match self.random.random_ratio(1, 2) {
            true => json!({"replicas": self.random.random_range(0..6)}),
            false => json!({"template": template(&name, self.random.random_range(1..4))}),
        };
        let (client, change) = (&self.client, Patch::Merge(json!({"spec": spec})));
        let place = Some("default");
        if is_set {
            insist(async || client.patch::<StatefulSet>(place, &name, &change).await).await;
        } else {
            insist(async || client.patch::<Deployment>(place, &name, &change).await).await;
        }
    }
}

/// `Err` says what is not as it was asked for.
async fn at_rest(client: &Client) -> Result<(), String> {
    let (pods, sets) = (all::<Pod>(client).await, all::<ReplicaSet>(client).await);
    let (deployments, stateful) = (
        all::<Deployment>(client).await,
        all::<StatefulSet>(client).await,
    );
    let jobs = all::<Job>(client).await;
    let mut owners = BTreeSet::new();
    owners.extend(sets.iter().map(|set| set.metadata.uid.clone()));
    owners.extend(stateful.iter().map(|set| set.metadata.uid.clone()));
    owners.extend(jobs.iter().map(|job| job.metadata.uid.clone()));
    for pod in &pods {
        let references = pod.metadata.owner_references.iter().flatten();
        let owned = references
            .into_iter()
            .any(|owner| owners.contains(&Some(owner.uid.clone())));
        if !owned {
            return Err(format!("nobody owns {:?}", pod.metadata.name));
        }
    }
    // `told` is what the status says: observed generation, then numbers of pods.
    let check = |metadata: &ObjectMeta,
                 wanted: Option<i32>,
                 template: &PodTemplateSpec,
                 told: (Option<i64>, [i32; 3])| {
        let image = |spec: Option<&PodSpec>| spec.unwrap().containers[0].image.clone();
        let of_it = |pod: &&Pod| {
            pod.metadata.namespace == metadata.namespace
                && label(&pod.metadata, "app") == metadata.name.as_deref()
        };
        let wanted = wanted.unwrap();
        let found: Vec<_> = pods
            .iter()
            .filter(of_it)
            .map(|pod| image(pod.spec.as_ref()))
            .collect();
        let is_right = found.len() == usize::try_from(wanted).unwrap()
            && found
                .iter()
                .all(|found| *found == image(template.spec.as_ref()));
        match is_right && told == (metadata.generation, [wanted; 3]) {
            true => Ok(()),
            false => Err(format!(
                "{:?}: {wanted} wanted, {found:?} found, {told:?} told",
                metadata.name
            )),
        }
    };
    for one in &deployments {
        let (spec, status) = (&one.spec, one.status.clone().unwrap_or_default());
        let counts = [
            status.replicas,
            status.updated_replicas,
            status.available_replicas,
        ];
        let told = (
            status.observed_generation,
            counts.map(Option::unwrap_or_default),
        );
        check(&one.metadata, spec.replicas, &spec.template, told)?;
    }
    for one in &stateful {
        let (spec, status) = (&one.spec, one.status.clone().unwrap_or_default());
        let counts = [
            Some(status.replicas),
            status.updated_replicas,
            status.available_replicas,
        ];
        let told = (
            status.observed_generation,
            counts.map(Option::unwrap_or_default),
        );
        check(&one.metadata, spec.replicas, &spec.template, told)?;
    }
    let done = i32::try_from(COMPLETIONS).unwrap();
    match jobs
        .iter()
        .find(|job| job.status.as_ref().and_then(|it| it.succeeded) != Some(done))
    {
        Some(job) => Err(format!("{:?}: {:?}", job.metadata.name, job.status)),
        None => Ok(()),
    }
}

fn is(found: usize, wanted: usize) -> Result<(), String> {
    (found == wanted)
        .then_some(())
        .ok_or(format!("{found}, not {wanted}"))
}

#[test]
fn controllers_that_are_disturbed_come_to_rest_by_themselves() {
    let seed = seed_or(1);
    println!("disturbed: SAMPAN_TEST_SEED={seed}");
    let answers = Arc::new(AtomicBool::new(false));
    let answering = Arc::clone(&answers);
    let webhook = Webhook::start(&[], move |_, review| {
        let response = || admission(review, json!({"allowed": true}));
        answering.load(Ordering::Relaxed).then(response)
    });
    let plane = ControlPlane::start(&["--disable-scheduler"]);
    let client = Client::new(Arc::new(Rest::admin(&plane, "default").transport));
    let runtime = Runtime::new().unwrap();
    let ends = Arc::new(AtomicBool::new(false));
    let nodes = {
        let (inside, client, ends) = (runtime.handle().clone(), client.clone(), Arc::clone(&ends));
        std::thread::spawn(move || inside.block_on(play_nodes(client, ends)))
    };
    let mut scene = Scene {
        plane,
        client: client.clone(),
        random: StdRng::seed_from_u64(seed),
        restarts: [0, 0],
        edits: 0,
        jobs: 0,
        runtime,
    };
    prepare(&scene, &webhook);
    scene.load();
    scene.definition_goes_under_the_collector();
    scene.load();
    scene.definition_goes_behind_its_back();
    for _ in 0..if long() { 15 } else { 3 } {
        scene.load();
        scene.kill();
        scene.load();
        scene.restart_controllers();
    }
    scene.told("tight", "FailedCreate", "exceeded quota");
    scene.told("judged", "FailedCreate", "failed calling webhook");
    eventually("the quota is used up, and no more", || {
        is(
            scene.kubectl("get pods -n tight -o name").lines().count(),
            3,
        )
    });
    let (tries, runs) = (webhook.total(), 1 + scene.restarts.iter().sum::<usize>());
    assert!(tries <= runs * MOST_TRIES, "no back-off: {tries} tries");
    // From here on nobody helps them.
    let quota = json!({"spec": {"hard": {"pods": "100"}}}).to_string();
    scene.kubectl(&format!("patch quota few -n tight --type=merge -p {quota}"));
    answers.store(true, Ordering::Relaxed);
    let lifted = Instant::now();
    eventually("everything is as it was asked for", || {
        scene.runtime.block_on(at_rest(&client))
    });
    let rest = lifted.elapsed();
    ends.store(true, Ordering::Relaxed);
    let work = nodes.join().unwrap();
    assert_eq!(work.len(), scene.jobs * COMPLETIONS);
    for (index, workers) in &work {
        assert_eq!(workers.len(), 1, "{index:?} was done more than once");
    }
    println!(
        "disturbed: {} kill -9 of the server, {} restarts of its controllers alone, {} edits; {} indexes done once each, \
         {} dependents of deleted definitions collected, {tries} calls of a webhook that is down, at rest {:.1} s after quota and webhook let them",
        scene.restarts[0],
        scene.restarts[1],
        scene.edits,
        work.len(),
        2 * definitions::CARGO,
        rest.as_secs_f64()
    );
}

/// Everything that is worked on, and what is in the way.
fn prepare(scene: &Scene, webhook: &Webhook) {
    let apply = |manifest: &str| scene.plane.sampan.apply(manifest);
    scene.kubectl("create namespace tight");
    scene.kubectl("create namespace judged");
    scene.kubectl("create quota few --hard=pods=3 -n tight");
    apply(
        &json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "judge"}, "webhooks": [{"name": "judge.example.test", "failurePolicy": "Fail",
                "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 1,
                "clientConfig": {"url": format!("https://127.0.0.1:{}/judge", webhook.port), "caBundle": webhook.bundle()},
                "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "judged"}},
                "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}]}]})
        .to_string(),
    );
    eventually("quota and webhook are in force", || {
        let counted = scene.kubectl("get quota few -n tight -o jsonpath={.status.used.pods}");
        match attempt(
            &mut scene
                .plane
                .sampan
                .kubectl("run try --image=i -n judged --dry-run=server"),
        ) {
            Err(why) if why.contains("failed calling webhook") && counted == "0" => Ok(()),
            other => Err(format!("{counted:?}, {other:?}")),
        }
    });
    apply(&deployment("tight", "many", 6));
    apply(&deployment("judged", "web", 2));
    for name in MANY {
        apply(&deployment("default", name, 3));
        apply(&stateful_set(name));
    }
}
