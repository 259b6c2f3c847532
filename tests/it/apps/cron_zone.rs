//! The time zone of CronJobs that name none.

use crate::support::process::ControlPlane;
use crate::support::{attempt, eventually, run};

#[test]
fn a_new_cluster_follows_its_first_server_and_an_older_one_keeps_utc() {
    let mut plane = ControlPlane::spawn_on(&[], |_| vec![("TZ".into(), "Asia/Tokyo".into())]);
    plane.wait_ready();
    let runs_at = |plane: &ControlPlane, name: &str, time: &str| {
        let kubectl = |arguments: &str| plane.sampan.kubectl(arguments);
        run(&mut kubectl(&format!(
            "create cronjob {name} --image=none --schedule=@monthly"
        )));
        // It makes up for the last missed run at once.
        let status = r#"{"status":{"lastScheduleTime":"2026-01-01T00:00:00Z"}}"#;
        run(&mut kubectl(&format!(
            "patch cronjob {name} --subresource=status -p {status}"
        )));
        eventually(time, || {
            let times = attempt(&mut kubectl("get jobs -o jsonpath={..annotations}"))?;
            times.contains(time).then_some(()).ok_or(times)
        });
    };
    runs_at(&plane, "new", "-01T00:00:00+09:00");

    run(&mut plane
        .sampan
        .kubectl("-n kube-system delete configmap sampan-cronjobs"));
    run(&mut plane.sampan.kubectl("delete cronjobs,jobs --all"));
    plane.sampan.terminate();
    plane.start_again();
    plane.wait_ready();
    runs_at(&plane, "older", "-01T00:00:00Z");
}
