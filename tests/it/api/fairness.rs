//! Priority and fairness: requests are told apart as the objects say, and one who floods the server does not keep others
//! out of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use sampan_client::{Credentials, HttpsTransport};

use crate::support::process::ControlPlane;
use crate::support::{output, run};

const OBJECTS: &str = r#"
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: small}
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 1
    borrowingLimitPercent: 0
    limitResponse: {type: Queue, queuing: {queues: 16, handSize: 2, queueLengthLimit: 8}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: developers}
spec:
  matchingPrecedence: 1000
  priorityLevelConfiguration: {name: small}
  distinguisherMethod: {type: ByUser}
  rules:
  - subjects: [{kind: User, user: {name: alice}}, {kind: User, user: {name: bob}}]
    nonResourceRules: [{verbs: ['*'], nonResourceURLs: ['*']}]
"#;

/// Requests of the flood that are under way at a time: more than there are places to wait in.
const FLOOD: usize = 64;

fn transport(plane: &ControlPlane, token: &str) -> HttpsTransport {
    let authority = String::from_utf8(plane.ca()).unwrap();
    let credentials = Credentials::Token(token.to_owned());
    HttpsTransport::new(&plane.url, Some(&authority), &credentials, "tests").unwrap()
}

/// Answers and refusals until the time is up.
async fn ask(transport: HttpsTransport, until: Instant, counts: Arc<[AtomicUsize; 2]>) {
    while Instant::now() < until {
        let refused = match transport.get_path("/version").await {
            Ok(_) => false,
            Err(error) => {
                let code = error.status().map(|status| status.code);
                assert_eq!(code, Some(429), "{error}");
                true
            }
        };
        counts[usize::from(refused)].fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn nobody_is_flooded_out() {
    // One seat for the two of them.
    let plane = ControlPlane::start(&[
        "--disable-scheduler",
        "--kube-apiserver-arg=max-requests-inflight=40",
        "--kube-apiserver-arg=max-mutating-requests-inflight=20",
    ]);
    plane.sampan.apply(OBJECTS);
    let uid = |what: &str| {
        let get = format!("get {what} -o jsonpath={{.metadata.uid}}");
        run(&mut plane.sampan.kubectl(&get))
    };
    let asked = output(&mut plane.kubectl_as("alice-token", "get --raw /version -v=9"));
    let said = String::from_utf8_lossy(&asked.stderr).to_lowercase();
    for (header, what) in [
        ("x-kubernetes-pf-flowschema-uid", "flowschema/developers"),
        (
            "x-kubernetes-pf-prioritylevel-uid",
            "prioritylevelconfiguration/small",
        ),
    ] {
        let line = format!("{header}: {}", uid(what));
        assert!(said.contains(&line), "no {line} in {said}");
    }

    let [alice, bob] = [(); 2].map(|()| Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]));
    let until = Instant::now() + Duration::from_secs(4);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let flood = transport(&plane, "alice-token");
        let mut tasks: Vec<_> = (0..FLOOD)
            .map(|_| tokio::spawn(ask(flood.clone(), until, alice.clone())))
            .collect();
        let modest = transport(&plane, "bob-token");
        tasks.push(tokio::spawn(ask(modest, until, bob.clone())));
        for task in tasks {
            task.await.unwrap();
        }
    });
    let read = |counts: &[AtomicUsize; 2]| counts.each_ref().map(|one| one.load(Ordering::Relaxed));
    let (alice, bob) = (read(&alice), read(&bob));
    assert_eq!(bob[1], 0, "bob was refused");
    assert!(alice[1] > 0, "nothing was refused: {alice:?}");
    assert!(bob[0] * FLOOD > alice[0], "bob {bob:?}, alice {alice:?}");
    println!(
        "fairness: {FLOOD} requests at a time by one user on one seat: {} answered, {} refused; beside it one by another: {} answered, {} refused",
        alice[0], alice[1], bob[0], bob[1]
    );
}
