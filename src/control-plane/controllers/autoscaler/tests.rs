#![allow(clippy::unwrap_used)]
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::replicas::{Sample, Samples};
use super::*;
use crate::fixtures::{at, make_ready, object, pod};

const NOW: i64 = 10_000;

fn autoscaler(extra: Value) -> Arc<HorizontalPodAutoscaler> {
    let mut whole = json!({
        "metadata": {"name": "web", "namespace": "ns", "uid": "u"},
        "spec": {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
            "minReplicas": 2, "maxReplicas": 10,
            "metrics": [{"type": "Resource", "resource": {"name": "cpu",
                "target": {"type": "Utilization", "averageUtilization": 50}}}]}});
    sampan_client::json::merge(&mut whole, &extra);
    Arc::new(object(whole))
}

fn scale(replicas: i32) -> Result<Scale, String> {
    Ok(Scale {
        target: sampan_client::client::target_of::<Pod>(Some("ns"), Some("web")),
        object: json!({"spec": {"replicas": replicas}, "status": {"replicas": replicas, "selector": "app=web"}}),
    })
}

/// Ready for long, each requests one processor.
fn web_pods(count: usize) -> Vec<Arc<Pod>> {
    let one = |number| {
        let mut pod = pod("ns", &format!("web-{number}"));
        make_ready(&mut pod, at(100));
        pod.status.as_mut().unwrap().start_time = Some(Time(at(50)));
        pod.spec = Some(object(
            json!({"containers": [{"name": "main", "resources": {"requests": {"cpu": "1"}}}]}),
        ));
        Arc::new(pod)
    };
    (0..count).map(one).collect()
}

/// What each pod uses, in thousandths.
fn uses(values: &[i64]) -> Result<MetricReading, String> {
    let one = |(number, value): (usize, &i64)| {
        let sample = Sample {
            value: *value,
            time: at(NOW),
            window: SignedDuration::from_secs(15),
        };
        (format!("web-{number}"), sample)
    };
    let samples: Samples = values.iter().enumerate().map(one).collect();
    Ok(MetricReading::Pods(samples))
}

fn observed(extra: Value, replicas: i32, metrics: Vec<Result<MetricReading, String>>) -> Observed {
    Observed {
        autoscaler: autoscaler(extra),
        scale: scale(replicas),
        pods: web_pods(usize::try_from(replicas).unwrap()),
        rivals: vec![ObjectKey::new("ns", "web")],
        metrics,
    }
}

fn conditions(status: &HorizontalPodAutoscalerStatus) -> String {
    let all = status.conditions.iter().flatten();
    let all = all.map(|one| {
        let reason = one.reason.as_deref().unwrap_or_default();
        format!("{}={} {reason}", one.type_, one.status)
    });
    all.collect::<Vec<_>>().join(", ")
}

/// The size that follows, with an empty history.
fn decide(observed: &Observed) -> ScaleDecision {
    reconcile(observed, ScaleHistory::default(), at(NOW))
}

#[test]
fn replicas_follow_the_processor_time_of_pods() {
    let of = |uses_now: &[i64]| {
        let count = i32::try_from(uses_now.len()).unwrap();
        decide(&observed(json!({}), count, vec![uses(uses_now)])).rescale
    };
    assert_eq!(of(&[1000, 1000]), Some(4), "twice the target");
    assert_eq!(of(&[540, 540]), None, "within a tenth");
    assert_eq!(
        of(&[1000, 1000, 1000, 1000, 1000, 1000]),
        Some(10),
        "at most"
    );
    assert_eq!(
        of(&[5000, 5000]),
        Some(4),
        "at most twice, or four, at a time"
    );
}

#[test]
fn huge_metrics_do_not_overflow() {
    let by_value = json!({"spec": {"metrics": [{"type": "Pods", "pods": {"metric": {"name": "jobs"},
        "target": {"type": "AverageValue", "averageValue": "1"}}}]}});
    for spec in [json!({}), by_value] {
        let huge = observed(spec, 2, vec![uses(&[i64::MAX, i64::MAX])]);
        assert_eq!(decide(&huge).rescale, Some(4));
    }
}

#[test]
fn fewer_replicas_only_after_a_while() {
    let low = observed(json!({}), 4, vec![uses(&[250, 250, 250, 250])]);
    let first = decide(&low);
    assert_eq!(first.rescale, None);
    assert_eq!(
        conditions(&first.status),
        "AbleToScale=True ScaleDownStabilized, ScalingActive=True ValidMetricFound, ScalingLimited=False DesiredWithinRange"
    );
    let shown = first.status.current_metrics.unwrap();
    let current = &shown[0].resource.as_ref().unwrap().current;
    assert_eq!(current.average_utilization, Some(25));
    assert_eq!(current.average_value.as_ref().unwrap().0, "250m");
    let mut later = reconcile(&low, first.history, at(NOW + 301));
    assert_eq!(later.rescale, Some(2));
    let plan = later.settle(&low.autoscaler, Some(Ok(())), at(NOW + 301));
    assert_eq!(
        plan.events[0].message,
        "New size: 2; reason: All metrics below target"
    );
    assert!(conditions(&later.status).starts_with("AbleToScale=True SucceededRescale"));
    assert_eq!(later.status.last_scale_time, Some(Time(at(NOW + 301))));
}

#[test]
fn limits_need_no_metrics() {
    for (replicas, size, why) in [
        (
            12,
            Some(10),
            "Current number of replicas above Spec.MaxReplicas",
        ),
        (
            1,
            Some(2),
            "Current number of replicas below Spec.MinReplicas",
        ),
        (0, None, ""),
    ] {
        let observed = observed(json!({}), replicas, vec![]);
        assert!(observed.needs_metrics().is_none());
        let decision = decide(&observed);
        assert_eq!((decision.rescale, decision.why.as_str()), (size, why));
    }
}

#[test]
fn pods_without_a_figure_speak_against_the_change() {
    // Of four pods two are known and use nothing: the others are taken to use all they ask for.
    let idle = observed(json!({}), 4, vec![uses(&[0, 0])]);
    let decision = reconcile(&idle, ScaleHistory::default(), at(NOW));
    assert_eq!(decision.status.desired_replicas, 4);
    // Two are far too busy, two are unknown: taken as idle, that is as much as is wanted.
    let busy = observed(json!({}), 4, vec![uses(&[1000, 1000])]);
    assert_eq!(decide(&busy).rescale, None);
    // A pod that has just started says nothing yet.
    let mut young = observed(json!({}), 2, vec![uses(&[500, 2000])]);
    let mut second = (*young.pods[1]).clone();
    second.status.as_mut().unwrap().start_time = Some(Time(at(NOW - 20)));
    make_ready(&mut second, at(NOW - 5));
    young.pods[1] = Arc::new(second);
    assert_eq!(decide(&young).rescale, None);
}

#[test]
fn what_cannot_be_read_is_told_as_upstream_does() {
    let missing = "unable to fetch metrics from resource metrics API: the server could not find the requested resource (get pods.metrics.k8s.io)";
    let blind = observed(json!({}), 2, vec![Err(missing.to_owned())]);
    let decision = decide(&blind);
    let events: Vec<String> = decision
        .events
        .iter()
        .map(|event| format!("{}: {}", event.reason, event.message))
        .collect();
    let cause =
        format!("failed to get cpu utilization: unable to get metrics for resource cpu: {missing}");
    assert_eq!(
        events,
        [
            format!("FailedGetResourceMetric: {cause}"),
            format!(
                "FailedComputeMetricsReplicas: invalid metrics (1 invalid out of 1), first error is: failed to get cpu resource metric value: {cause}"
            ),
        ]
    );
    assert_eq!(
        conditions(&decision.status),
        "AbleToScale=True SucceededGetScale, ScalingActive=False FailedGetResourceMetric"
    );
    let gone = Observed {
        scale: Err("deployments.apps \"web\" not found".to_owned()),
        ..observed(json!({}), 2, vec![])
    };
    assert_eq!(
        conditions(&decide(&gone).status),
        "AbleToScale=False FailedGetScale"
    );
    let rivals = Observed {
        rivals: vec![ObjectKey::new("ns", "a"), ObjectKey::new("ns", "web")],
        ..observed(json!({}), 2, vec![uses(&[1000, 1000])])
    };
    assert_eq!(
        decide(&rivals).events[0].message,
        "pods by selector app=web are controlled by multiple HPAs: [{a ns} {web ns}]"
    );
    let mut unlimited = observed(json!({}), 2, vec![uses(&[1000, 1000])]);
    unlimited.pods = vec![Arc::new(pod("ns", "web-0"))];
    let pod = Arc::make_mut(&mut unlimited.pods[0]);
    make_ready(pod, at(100));
    pod.status.as_mut().unwrap().start_time = Some(Time(at(50)));
    pod.spec = Some(object(json!({"containers": [{"name": "main"}]})));
    assert!(
        decide(&unlimited).events[0]
            .message
            .ends_with("missing request for cpu in container main of Pod web-0")
    );
}

#[test]
fn every_kind_of_metric_counts_and_the_largest_wins() {
    let metrics = json!({"spec": {"metrics": [
        {"type": "Pods", "pods": {"metric": {"name": "requests"}, "target": {"type": "AverageValue", "averageValue": "10"}}},
        {"type": "Object", "object": {"metric": {"name": "hits"}, "describedObject": {"kind": "Service", "name": "s"},
            "target": {"type": "Value", "value": "100"}}},
        {"type": "External", "external": {"metric": {"name": "queue", "selector": {"matchLabels": {"q": "a"}}},
            "target": {"type": "AverageValue", "averageValue": "30"}}},
        {"type": "ContainerResource", "containerResource": {"name": "memory", "container": "main",
            "target": {"type": "AverageValue", "averageValue": "100Mi"}}}]}});
    let value = |value: i64| Ok(MetricReading::Value(value * 1000));
    let megabytes = |count: i64| uses(&[(count * 1000) << 20, (count * 1000) << 20]);
    let size = |pods: i64, hits: i64, queue: i64, memory: i64| {
        let readings = vec![
            uses(&[pods * 1000, pods * 1000]),
            value(hits),
            value(queue),
            megabytes(memory),
        ];
        let decision = decide(&observed(metrics.clone(), 2, readings));
        (decision.rescale, decision.why)
    };
    let grows = |size, name: &str| (Some(size), format!("{name} above target"));
    assert_eq!(size(10, 100, 60, 100), (None, String::new()));
    assert_eq!(size(15, 100, 60, 100), grows(3, "pods metric requests"));
    assert_eq!(size(10, 200, 60, 100), grows(4, "Service metric hits"));
    assert_eq!(
        size(10, 100, 90, 100),
        grows(
            3,
            "external metric queue(&LabelSelector{MatchLabels:map[string]string{q: a,},MatchExpressions:[]LabelSelectorRequirement{},})"
        )
    );
    assert_eq!(size(10, 100, 60, 150), grows(3, "memory resource"));
}

#[test]
fn behaviour_says_how_fast() {
    let behavior = |up: Value, down: Value| json!({"spec": {"maxReplicas": 100, "behavior": {"scaleUp": up, "scaleDown": down}}});
    let policy = |kind: &str, value: i32| {
        json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max",
        "policies": [{"type": kind, "value": value, "periodSeconds": 60}]})
    };
    let spec = behavior(policy("Pods", 3), policy("Percent", 50));
    let busy = observed(spec.clone(), 4, vec![uses(&[5000, 5000, 5000, 5000])]);
    let mut up = decide(&busy);
    assert_eq!(up.rescale, Some(7));
    let limited = up.status.conditions.as_ref().unwrap().last().unwrap();
    assert_eq!(limited.reason.as_deref(), Some("ScaleUpLimit"));
    up.settle(&busy.autoscaler, Some(Ok(())), at(NOW));
    // The minute is not over.
    let more = observed(spec.clone(), 7, vec![uses(&[5000; 7])]);
    let soon = reconcile(&more, up.history.clone(), at(NOW + 30));
    assert_eq!(soon.rescale, None);
    assert_eq!(reconcile(&more, up.history, at(NOW + 61)).rescale, Some(10));

    let idle = observed(spec, 8, vec![uses(&[0; 8])]);
    assert_eq!(decide(&idle).rescale, Some(4));
    let mut disabled = policy("Pods", 1);
    disabled["selectPolicy"] = json!("Disabled");
    let idle = observed(
        behavior(policy("Pods", 1), disabled),
        8,
        vec![uses(&[0; 8])],
    );
    assert_eq!(decide(&idle).rescale, None);
    let lenient = json!({"tolerance": "1", "stabilizationWindowSeconds": 0, "selectPolicy": "Max",
        "policies": [{"type": "Pods", "value": 4, "periodSeconds": 15}]});
    let busy = observed(
        behavior(lenient, policy("Pods", 1)),
        2,
        vec![uses(&[900, 900])],
    );
    assert_eq!(decide(&busy).rescale, None, "less than twice the target");
}

#[test]
fn figures_are_read_as_metrics_servers_write_them() {
    let items = [
        json!({"metadata": {"name": "web-0"}, "timestamp": "2026-01-01T00:00:00Z", "window": "15.5s",
        "containers": [{"name": "main", "usage": {"cpu": "250500001n", "memory": "1Mi"}}, {"name": "side", "usage": {"cpu": "1m"}}]}),
    ];
    let read = |resource, container| gather::samples(&items, resource, container);
    assert_eq!(read("cpu", None)["web-0"].value, 252);
    assert_eq!(
        read("cpu", None)["web-0"].window,
        SignedDuration::from_millis(15_500)
    );
    assert_eq!(read("memory", Some("main"))["web-0"].value, 1_048_576_000);
    assert!(
        read("memory", None).is_empty(),
        "one container has no figure"
    );
    let selector = object(json!({"matchLabels": {"a": "b"}, "matchExpressions": [
        {"key": "c", "operator": "In", "values": ["d", "e"]}, {"key": "f", "operator": "DoesNotExist"}]}));
    assert_eq!(gather::as_text(&selector), "a=b,c in (d,e),!f");
}

/// An autoscaler that wants a replica for every 10 jobs in a queue.
fn queue_worker(min: i32, replicas: i32, jobs: i64, is_scaled_to_zero: bool) -> Observed {
    let metric = json!({"type": "External", "external": {"metric": {"name": "jobs"},
        "target": {"type": "AverageValue", "averageValue": "10"}}});
    let state = if is_scaled_to_zero { "True" } else { "False" };
    let extra = json!({"metadata": {"generation": 7}, "spec": {"minReplicas": min, "metrics": [metric]},
        "status": {"desiredReplicas": replicas, "conditions": [{"type": SCALED_TO_ZERO, "status": state}]}});
    observed(extra, replicas, vec![Ok(MetricReading::Value(jobs * 1000))])
}

#[test]
fn the_condition_is_stored_before_scaling_to_zero() {
    let idle = queue_worker(0, 1, 0, false);
    let first = reconcile(&idle, decide(&idle).history, at(NOW + 301));
    assert_eq!((first.rescale, first.is_deferred), (None, true));
    assert!(conditions(&first.status).starts_with("ScaledToZero=True"));
    for condition in first.status.conditions.unwrap() {
        assert_eq!(condition.observed_generation, Some(7));
    }

    let second = reconcile(&queue_worker(0, 1, 0, true), first.history, at(NOW + 302));
    assert_eq!(second.rescale, Some(0));
    let busy_again = decide(&queue_worker(0, 1, 10, true));
    assert!(conditions(&busy_again.status).starts_with("ScaledToZero=False"));
}

#[test]
fn only_what_the_autoscaler_stopped_starts_again() {
    for (min, jobs, is_scaled_to_zero, size) in [
        (0, 0, true, None),
        (0, 25, true, Some(3)),
        (2, 0, true, Some(2)),
        (0, 25, false, None),
        (2, 25, false, None),
    ] {
        let observed = queue_worker(min, 0, jobs, is_scaled_to_zero);
        assert_eq!(
            observed.needs_metrics().is_some(),
            is_scaled_to_zero && min == 0
        );
        let mut decision = decide(&observed);
        assert_eq!(decision.rescale, size);

        decision.settle(&observed.autoscaler, size.map(|_| Ok(())), at(NOW));
        let conditions = conditions(&decision.status);
        assert_eq!(conditions.contains("ScalingDisabled"), !is_scaled_to_zero);
        assert_eq!(
            conditions.starts_with("ScaledToZero=True"),
            is_scaled_to_zero && size.is_none()
        );
    }
}
