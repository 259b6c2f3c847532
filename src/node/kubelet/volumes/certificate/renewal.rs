//! The task that obtains and renews the certificate of one projection.

use super::CertificateState;
use super::credential::{Credential, CredentialFile};
use super::request::{self, Error};
use crate::objects::Wake;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use parking_lot::Mutex;
use sampan_client::{Client, Recorder};
use sampan_pki::pod_key::PodKey;
use sampan_reasons::kubelet::{CERTIFICATE_EXPIRED, CERTIFICATE_NOT_RENEWED, CERTIFICATE_OVERDUE};
use sampan_util::{Backoff, clock};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Between attempts that did not reach the signer.
const CREATE_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(120));
/// Between requests that were refused, or whose certificate was due on arrival because a clock is wrong.
const SIGNER_RETRY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_mins(30));
/// How long a Pod waits for a new certificate before it starts with an expired one.
const EXPIRED_WAIT: Duration = Duration::from_secs(30);
/// A renewal that takes this long is overdue.
const OVERDUE_AFTER: Duration = Duration::from_mins(10);
/// Between two events about it. `sampan why` shows the warnings of the last five minutes.
const WARNING_INTERVAL: Duration = Duration::from_mins(4);

pub(super) struct RenewalTask {
    pub client: Client,
    pub recorder: Recorder,
    pub pod: Arc<Pod>,
    pub source: PodCertificateProjection,
    pub file: CredentialFile,
    pub state: watch::Sender<CertificateState>,
    pub wake: Wake,
}

impl RenewalTask {
    pub async fn run(self) {
        let mut current = self.file.load().await;
        let mut due_on_arrival = 0;
        loop {
            if let Some(credential) = &current
                && Timestamp::now() < credential.not_after
            {
                self.publish(CertificateState::Issued(credential.clone()));
                until_due(credential).await;
            }

            let obstacle = Mutex::new("the API does not respond".to_owned());
            let issued = tokio::select! {
                issued = self.obtain(&obstacle) => issued,
                never = self.fall_back(current.as_ref(), &obstacle) => match never {},
            };
            self.file.save(issued.clone()).await;
            self.publish(CertificateState::Issued(issued.clone()));

            if issued.is_due(Timestamp::now()) {
                tracing::warn!(pod = %crate::pod::describe(&self.pod), "a new Pod certificate is due for renewal; check this node's clock");
                sleep(SIGNER_RETRY.delay(due_on_arrival)).await;
                due_on_arrival += 1;
            } else {
                due_on_arrival = 0;
            }
            current = Some(issued);
        }
    }

    fn publish(&self, state: CertificateState) {
        if *self.state.borrow() != state {
            self.state.send_replace(state);
            (self.wake)();
        }
    }

    /// Sends requests until one is signed. Meanwhile `obstacle` says what it waits for.
    async fn obtain(&self, obstacle: &Mutex<String>) -> Credential {
        let report = |reason: String| {
            obstacle.lock().clone_from(&reason);
            if matches!(*self.state.borrow(), CertificateState::Pending(_)) {
                self.publish(CertificateState::Pending(reason));
            }
        };
        let mut key = None;
        let mut create_failures = 0;
        let mut refusals = 0;
        loop {
            let error = match self.attempt(&mut key, &report).await {
                Ok(credential) => return credential,
                Err(error) => error,
            };
            report(error.to_string());
            let (retry, failures) = match error {
                Error::Create(_) | Error::Deleted => (CREATE_RETRY, &mut create_failures),
                _ => (SIGNER_RETRY, &mut refusals),
            };
            sleep(retry.delay(*failures)).await;
            *failures += 1;
        }
    }

    /// Sends one request. Attempts share `key`, which is expensive to generate.
    async fn attempt(
        &self,
        key: &mut Option<PodKey>,
        report: &impl Fn(String),
    ) -> Result<Credential, Error> {
        let key = match key {
            Some(key) => key,
            None => key.insert(request::generate_key(self.source.key_type.clone()).await?),
        };
        let request = request::create(&self.client, &self.pod, &self.source, key).await?;
        report("the PodCertificateRequest has no response".to_owned());
        request::response(&self.client, &request, key).await
    }

    /// Serves the previous certificate while a renewal lasts, and warns about it.
    async fn fall_back(
        &self,
        previous: Option<&Credential>,
        obstacle: &Mutex<String>,
    ) -> Infallible {
        let Some(previous) = previous else {
            std::future::pending::<!>().await;
        };
        let has_expired = || Timestamp::now() >= previous.not_after;
        sleep(EXPIRED_WAIT).await;
        self.publish(CertificateState::Issued(previous.clone()));
        if !has_expired() {
            sleep(OVERDUE_AFTER).await;
        }

        loop {
            let reason = if has_expired() {
                CERTIFICATE_EXPIRED
            } else {
                CERTIFICATE_OVERDUE
            };
            let message = CERTIFICATE_NOT_RENEWED.format([
                &self.source.signer_name,
                &previous.not_after,
                &*obstacle.lock(),
            ]);
            self.recorder.warning(&*self.pod, reason, message);
            sleep(WARNING_INTERVAL).await;
        }
    }
}

/// Waits until the wall clock says that the certificate is due, or until as much time has passed as the signer allowed.
async fn until_due(credential: &Credential) {
    let by_wall_clock = async {
        while !credential.is_due(Timestamp::now()) {
            if clock::wall_clock_reaches(credential.begin_refresh_at.into())
                .await
                .is_err()
            {
                sleep(Duration::from_secs(60)).await;
            }
        }
    };
    let period = credential
        .begin_refresh_at
        .duration_since(credential.not_before);
    let _either = timeout(period.unsigned_abs(), by_wall_clock).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use jiff::SignedDuration;
    use k8s_openapi::api::certificates::v1::PodCertificateRequest;
    use k8s_openapi::api::core::v1::{Node, ServiceAccount};
    use sampan_client::testing::FakeServer;
    use sampan_client::{DeleteOptions, Informers, Patch};
    use sampan_pki::certificate::pem_block;
    use sampan_util::Shutdown;
    use serde_json::{from_value, json};
    use tokio::time::Instant;

    /// Only the monotonic clock advances here, as on a node whose wall clock is set back.
    #[tokio::test(start_paused = true)]
    async fn renewal_outlasts_a_denial_a_deleted_request_and_a_wrong_clock() {
        let server = FakeServer::new();
        let client = server.client();
        let node: Node = from_value(json!({"metadata": {"name": "n"}})).unwrap();
        let account: ServiceAccount =
            from_value(json!({"metadata": {"name": "a", "namespace": "default"}})).unwrap();
        client.create(&node).await.unwrap();
        client.create(&account).await.unwrap();

        let directory =
            std::env::temp_dir().join(format!("sampan-certificate-{}", rand::random::<u64>()));
        let (sender, state) = watch::channel(CertificateState::Pending(String::new()));
        let task = RenewalTask {
            client: client.clone(),
            recorder: crate::fixture::context().recorder.clone(),
            pod: Arc::new(crate::fixture::pod_of(
                json!({"nodeName": "n", "serviceAccountName": "a", "containers": []}),
            )),
            source: from_value(json!({"signerName": "x/y", "keyType": "ED25519"})).unwrap(),
            file: CredentialFile {
                directory: directory.clone(),
                in_memory: false,
                disk: Arc::default(),
            },
            state: sender,
            wake: Arc::new(|| {}),
        };
        tokio::spawn(task.run());

        let requests =
            Informers::new(client.clone(), Shutdown::new()).lister::<PodCertificateRequest>();
        let mut keys = Vec::new();
        // The min wait for the request, the response, and the minutes until the new certificate is due.
        for (min_seconds, condition, minutes) in [
            (0, "Issued", 30),
            (1700, "Denied", 0),
            (3, "None", 0),
            (0, "Issued", -90),
            (3, "Issued", 30),
        ] {
            let since = Instant::now();
            requests
                .wait_until(|requests| requests.list(None).len() == 1)
                .await;
            assert!(since.elapsed().as_secs() >= min_seconds, "{condition}");

            let name = requests.list(None)[0].metadata.name.clone().unwrap();
            let at = |offset: i64| Timestamp::now() + SignedDuration::from_mins(minutes + offset);
            let patch = Patch::Merge(
                json!({"status": {"certificateChain": pem_block("CERTIFICATE", b"c"),
                "notBefore": at(-30), "beginRefreshAt": at(0), "notAfter": at(30),
                "conditions": [{"type": condition, "status": "True", "lastTransitionTime": at(0)}]}}),
            );
            client
                .patch_status::<PodCertificateRequest>(Some("default"), &name, &patch)
                .await
                .unwrap();
            sleep(Duration::from_millis(100)).await;
            client
                .delete::<PodCertificateRequest>(Some("default"), &name, &DeleteOptions::default())
                .await
                .unwrap();
            sleep(Duration::from_millis(100)).await;

            let CertificateState::Issued(credential) = state.borrow().clone() else {
                panic!("no certificate after {condition}");
            };
            assert_eq!(!keys.contains(&credential.key), condition == "Issued");
            keys.push(credential.key);
        }
        std::fs::remove_dir_all(directory).unwrap();
    }
}
