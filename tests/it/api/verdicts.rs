//! What is taken and what is refused with which words, beside the answers of a kube-apiserver 1.36.
//! The lines for what 1.37 adds or changes were not recorded, but written from upstream's source.
//!
//! A line of `data/verdicts.jsonl` with a `kind` creates the sample of that kind with `patch` merged into it; a line with a
//! `door` patches the object made last. `causes` are those of the refusal; `shows` are parts of the answer, by pointer.

use sampan_api::resource::PatchType;
use sampan_api::{Options, Target, Verb, meta, patch};
use sampan_client::{Body, Request, Transport as _};
use serde_json::{Value, json};

use crate::api::rows;
use crate::support::process::ControlPlane;
use crate::support::rest::Rest;
use crate::support::run;

fn request(kind: &str, name: &str, line: &Value) -> Request {
    let row = rows::stored_rows()
        .into_iter()
        .find(|row| row.kind == kind)
        .unwrap();
    let door = line["door"].as_str();
    let (verb, body) = if door.is_some() {
        (
            Verb::Patch,
            Body::Patch(PatchType::Merge, line["patch"].clone()),
        )
    } else {
        let mut object = rows::sample(&rows::objects(), &row);
        object["metadata"]["name"] = name.into();
        patch::apply_merge(&mut object, line["patch"].clone()).unwrap();
        (Verb::Create, Body::Object(object))
    };
    let target = Target {
        resource: row.storage_gvr(),
        namespace: row.is_namespaced().then(|| "default".to_owned()),
        name: door.map(|_| name.to_owned()),
        subresource: door
            .filter(|door| !door.is_empty())
            .map(|door| door.to_owned().into()),
    };
    Request {
        verb,
        target,
        options: Options::default(),
        body,
    }
}

/// `…` stands for what is not compared: objects, which upstream prints by its inner names, and the ends of long texts.
fn fits(told: &str, wanted: &str) -> bool {
    match wanted.split_once('…') {
        Some((head, tail)) => told.starts_with(head) && told.ends_with(tail),
        None => told == wanted,
    }
}

fn agrees(line: &Value, answer: &Value) -> bool {
    let told = meta::items(answer, &["details", "causes"]).iter();
    let mut told: Vec<_> = told
        .map(|cause| {
            ["field", "message"]
                .map(|key| meta::text(cause, &[key]))
                .join(": ")
        })
        .collect();
    let wanted = meta::items(line, &["causes"]);
    let all_told = wanted.iter().all(|wanted| {
        let place = told
            .iter()
            .position(|one| fits(one, wanted.as_str().unwrap()));
        place.map(|place| told.remove(place)).is_some()
    });
    all_told
        && told.is_empty()
        && answer["code"].is_null() == wanted.is_empty()
        && meta::entries(line, &["shows"])
            .all(|(at, value)| answer.pointer(at).unwrap_or(&Value::Null) == value)
}

#[test]
fn objects_are_judged_as_upstream_judges_them() {
    let plane = ControlPlane::start(&["--disable-scheduler", "--disable-controller-manager"]);
    run(&mut plane.sampan.kubectl("create serviceaccount default"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let rest = Rest::admin(&plane, "default");
    let lines = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/it/data/verdicts.jsonl"
    ))
    .unwrap();
    let (mut kind, mut name, mut wrong) = (String::new(), String::new(), Vec::new());
    for (number, line) in lines.lines().enumerate() {
        let line: Value = serde_json::from_str(line).unwrap();
        if let Some(next) = line["kind"].as_str() {
            (kind, name) = (next.to_owned(), format!("v{number}"));
        }
        let answer = match runtime.block_on(rest.transport.send(request(&kind, &name, &line))) {
            Ok(object) => serde_json::from_slice(&object).unwrap(),
            Err(error) => json!(error.status().unwrap()),
        };
        if !agrees(&line, &answer) {
            wrong.push(format!("{line}\n  got {answer}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!(
        "verdicts: {} writes answered as upstream answers them",
        lines.lines().count()
    );
}
