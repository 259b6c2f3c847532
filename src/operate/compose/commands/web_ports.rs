//! Whether the services answer once `up` has started them.

use sampan_diagnose::Source;
use sampan_diagnose::web::{Answer, PortCheck};

use super::{DIAGNOSIS_TIMEOUT, Session};

impl Session {
    /// Sends one request to each web port. A failure is only a warning, since an app may take minutes to start.
    pub(super) async fn warn_of_failing_ports(&self) {
        let access = &self.access;
        let (transport, local) = (access.transport.clone(), access.local.clone());
        let source = Source::over(transport, &access.server, local, DIAGNOSIS_TIMEOUT);
        // The project's label holds the name of its namespace.
        let source = source.asking(&self.namespace);
        for check in source.check_web_ports(&self.namespace).await {
            if check.fails() {
                self.warn(&warning(&check));
            }
        }
    }
}

fn warning(check: &PortCheck) -> String {
    let PortCheck { port, answer, .. } = check;
    let (service, project) = (&port.workload.name, &port.workload.namespace);
    let state = match answer {
        Answer::Refused => "does not answer yet".to_owned(),
        _ => answer.to_string(),
    };
    format!(
        "port {} of service {service} {state}. It may still be starting; `sudo sampan why {project}` checks again",
        port.title()
    )
}
