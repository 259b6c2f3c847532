//! The Service by which Pods reach the API outlives whoever tidies up.

use crate::support::process::ControlPlane;
use crate::support::{attempt, eventually, run};

#[test]
fn the_service_of_the_api_comes_back() {
    let plane = ControlPlane::start(&["--disable-scheduler"]);
    let field = |path: &str| {
        let line = format!("get service kubernetes -o jsonpath={{{path}}}");
        attempt(&mut plane.sampan.kubectl(&line))
    };
    for what in ["all --all", "service kubernetes"] {
        let before = field(".metadata.uid").unwrap();
        run(&mut plane.sampan.kubectl(&format!("delete {what}")));
        eventually("the Service is back", || {
            let address = field(".spec.clusterIP")?;
            (address == "10.43.0.1").then_some(()).ok_or(address)
        });
        assert_ne!(field(".metadata.uid").unwrap(), before, "{what}");
    }
}
