//! Deletes old PodCertificateRequests, issued or not. A kubelet that still needs a certificate creates a new request.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use sampan_client::runtime::{Action, Controller, Plan, Watches};
use sampan_client::{Lister, ObjectKey};

use crate::{Settings, owner, pods};

const RETENTION: Duration = Duration::from_secs(15 * 60);

pub struct PodCertificateRequestCleaner {
    requests: Lister<PodCertificateRequest>,
}

impl Controller<Settings> for PodCertificateRequestCleaner {
    const NAME: &'static str = "podcertificaterequest-cleaner-controller";
    const IDENTITY: &'static str = "podcertificaterequestcleaner";
    const WORKERS: usize = 1;

    type Observed = Arc<PodCertificateRequest>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            requests: watches.primary(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Self::Observed> {
        let request = self.requests.get_key(key);
        request.filter(|request| !owner::is_deleting(&request.metadata))
    }

    fn reconcile(request: &Self::Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let Some(created) = &request.metadata.creation_timestamp else {
            return plan;
        };
        let expiry = created.0 + RETENTION;
        if expiry <= now {
            plan.push(Action::delete(&**request));
        } else {
            plan.requeue_within(pods::until(now, expiry));
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, meta};

    #[test]
    fn a_request_is_deleted_after_fifteen_minutes() {
        let request = Arc::new(PodCertificateRequest {
            metadata: meta("ns", "r"),
            ..PodCertificateRequest::default()
        });
        let plan = |seconds| PodCertificateRequestCleaner::reconcile(&request, at(seconds));
        assert!(plan(840).is_nothing());
        assert_eq!(
            plan(840).requeue_after.map(|delay| delay.as_secs()),
            Some(60)
        );
        assert_eq!(plan(900).lines(), ["delete podcertificaterequests ns/r"]);
    }
}
