//! The further ports of a Service. Charts list them for features that are off, so a fault there need not harm the app.

use serde_json::Value;

use crate::json::Json;
use crate::web::USUAL_PORTS;

fn has_word(port: &Value, words: &[&str]) -> bool {
    let mut own = port.text("name").split('-');
    own.any(|word| words.contains(&word))
}

fn is_named_web(port: &Value) -> bool {
    has_word(port, &["http", "web"]) || port["port"] == 80
}

/// Whether the name or a number of a Service's port suggests that browsers use it.
pub(super) fn is_web(port: &Value) -> bool {
    let is_usual = |field| USUAL_PORTS.contains(&port.int(field));
    is_named_web(port) || is_usual("port") || is_usual("targetPort")
}

/// The greater, the more likely a port is what its clients come for.
fn rank(port: &Value) -> [bool; 3] {
    [
        !has_word(port, &["metrics"]),
        is_named_web(port),
        is_web(port),
    ]
}

/// The port that the Service most likely exists for.
pub(super) fn main_port(object: &Value) -> Option<&Value> {
    // Of equal ones, the first.
    let ports = object.list("spec.ports").iter().rev();
    ports.max_by_key(|port| rank(port))
}

/// Whether `port` is a further one, beside a main port without a fault.
pub(super) fn is_spare(object: &Value, port: &Value, has_fault: impl Fn(&Value) -> bool) -> bool {
    main_port(object).is_some_and(|main| main != port && !has_fault(main))
}
