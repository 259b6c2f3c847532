#![allow(clippy::unwrap_used)]

use serde_json::Value;

use super::*;
use crate::testing::object;

fn set(values: Value) -> Result<Value, String> {
    set::values(&serde_json::from_value(values).unwrap())
}

#[test]
fn set_reads_paths_and_types_as_helm_and_k3s_do() {
    let given = json!({"a.b": 1, "a.c[1].d": "True", r"notes.example\.org/x": "1", "list": r"{x,y\,z}", "text": "p,q=$(r)"});
    let expected = json!({"a": {"b": 1, "c": [null, {"d": true}]}, "notes": {"example.org/x": "1"}, "list": ["x", "y,z"], "text": "p,q=$(r)"});
    assert_eq!(set(given), Ok(expected));
    for key in ["", "a..b", "a[x]", "a[1000]", "z.y", &"a.".repeat(100)] {
        assert_eq!(set(json!({"z": 1, key: 1})), Err(key.to_owned()));
    }
}

#[test]
fn values_and_passwords_are_in_files_and_no_operand_is_a_flag() {
    let chart = object::<HelmChart>(json!({"metadata": {"name": "web"}, "spec": {
        "chart": "--post-renderer=x", "repo": "https://charts.example.test", "version": "1 --debug", "authSecret": {"name": "login"},
        "valuesContent": "a: chart", "set": {"b": "hunter2"},
    }}));
    let config = object::<HelmChartConfig>(json!({"spec": {"valuesContent": "a: config"}}));
    let login = object::<Secret>(json!({"data": {"username": "dQ==", "password": "aHVudGVyMg=="}}));
    let run = upgrade::invocation(&chart, Some(&config), &|_| Some(login.clone())).unwrap();
    let upgrade = "upgrade|--install|--namespace=kube-system|--reset-values|--version=1 --debug|--values=./values-0.yaml|--values=./values-1.yaml|--values=./values-2.yaml|--|web|repository/--post-renderer=x";
    assert_eq!(
        Vec::from_iter(run.commands.iter().map(|words| words.join("|"))),
        ["repo|update|--|repository", upgrade]
    );
    let layers =
        [0, 1, 2].map(|index| String::from_utf8_lossy(&run.files[&format!("values-{index}.yaml")]));
    assert_eq!(layers, ["a: chart", "a: config", r#"{"b":"hunter2"}"#]);
    let without = upgrade::invocation(&chart, None, &|_| Some(login.clone())).unwrap();
    assert_ne!(run.digest(), without.digest());
    let error = upgrade::invocation(&chart, None, &|_| None).unwrap_err();
    assert!(error.to_string().starts_with("Secret login"), "{error}");
}
