//! What nodes and pods use, and replicas that follow it.

use serde_json::{Value, json};

use super::Space;
use crate::support::cluster::IMAGE;
use crate::support::eventually;

/// A Deployment that uses ten times what it asks for.
pub fn autoscaler(space: &Space<'_>) -> String {
    space.apply(&format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: busy}}, spec: {{replicas: 1, \
         selector: {{matchLabels: {{app: busy}}}}, template: {{metadata: {{labels: {{app: busy}}}}, spec: {{\
         terminationGracePeriodSeconds: 0, containers: [{{name: main, image: '{IMAGE}', \
         command: [sh, -c, 'while :; do :; done'], \
         resources: {{requests: {{cpu: 5m}}, limits: {{cpu: 50m}}}}}}]}}}}}}}}"
    ));
    space.becomes("deployment busy", "{.status.readyReplicas}", "1");
    let pods = top(space, "pods", "busy-");
    let nodes = top(space, "nodes", "b");

    space.apply(
        "{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: busy}, spec: {\
         scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: busy}, minReplicas: 1, maxReplicas: 3, \
         metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 100}}}]}}",
    );
    space.becomes("deployment busy", "{.spec.replicas}", "3");
    let told = "get events -o jsonpath={.items[?(@.reason=='SuccessfulRescale')].message}";
    let message =
        "New size: 3; reason: cpu resource utilization (percentage of request) above target";
    eventually("an event says why", || {
        let text = space.try_kubectl(told)?;
        (text == message).then_some(()).ok_or(text)
    });
    let active = "{.status.conditions[?(@.type=='ScalingActive')].reason}";
    space.becomes("hpa busy", active, "ValidMetricFound");
    space.kubectl("patch hpa busy --type=merge -p {\"spec\":{\"maxReplicas\":2}}");
    space.becomes("deployment busy", "{.spec.replicas}", "2");
    from_zero(space);
    space.kubectl("delete hpa,deployment busy");
    format!("{pods}, {nodes}; 1 replica became 3, and 2 when no more were allowed")
}

/// A target at zero starts again only if the autoscaler has stopped it. This cluster has no external metrics, so the
/// test sets the condition that says so.
fn from_zero(space: &Space<'_>) {
    let patch = |flags: &str, change: Value| {
        space.kubectl(&format!("patch hpa busy --type=merge {flags} {change}"));
    };
    let condition = |kind, field| format!("{{.status.conditions[?(@.type=='{kind}')].{field}}}");

    space.kubectl("scale deployment busy --replicas=0");
    let metric = json!({"type": "External",
        "external": {"metric": {"name": "jobs"}, "target": {"type": "Value", "value": "1"}}});
    patch(
        "-p",
        json!({"spec": {"minReplicas": 0, "metrics": [metric]}}),
    );
    space.becomes(
        "hpa busy",
        &condition("ScalingActive", "reason"),
        "ScalingDisabled",
    );
    space.becomes(
        "hpa busy",
        &condition("ScalingActive", "observedGeneration"),
        "3",
    );

    let stopped = json!({"status": {"conditions": [{"type": "ScaledToZero", "status": "True"}]}});
    patch("--subresource=status -p", stopped);
    patch("-p", json!({"spec": {"minReplicas": 1}}));
    space.becomes("deployment busy", "{.spec.replicas}", "1");
    space.becomes("hpa busy", &condition("ScaledToZero", "status"), "False");
}

/// The line that `kubectl top` shows, with figures in it.
fn top(space: &Space<'_>, what: &str, name: &str) -> String {
    let mut line = String::new();
    eventually(&format!("kubectl top {what} shows {name}"), || {
        let text = space.try_kubectl(&format!("top {what} --no-headers"))?;
        let found = text.lines().find(|line| line.starts_with(name));
        found.ok_or(text.clone())?.clone_into(&mut line);
        let cpu = line.split_whitespace().nth(1).unwrap_or_default();
        let cpu = cpu.trim_end_matches('m').parse::<u32>();
        cpu.is_ok_and(|cpu| cpu > 0).then_some(()).ok_or(text)
    });
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}
