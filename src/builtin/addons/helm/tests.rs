#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use k8s_openapi::api::core::v1::Service;
use sampan_client::testing::FakeServer;
use serde_json::Value;

use super::source::Source;
use super::*;
use crate::testing::{Scratch, object};

const STATIC: &str = "/data/server/static";

fn chart(spec: Value) -> Arc<HelmChart> {
    object(json!({"metadata": {"name": "web"}, "spec": spec}))
}

/// `data` is that of every Secret, with `hunter2` as `aHVudGVyMg==`.
fn plan(spec: Value, config: Option<Value>, data: Option<Value>) -> Result<Invocation, HelmError> {
    let chart = chart(spec);
    let config = config.map(|spec| object::<HelmChartConfig>(json!({"spec": spec})));
    let secret = data.map(|data| object::<Secret>(json!({"data": data})));
    let inputs = upgrade::Inputs {
        config: config.as_deref(),
        secrets: &|_| secret.clone(),
        ca_config_map: Some(&object::<ConfigMap>(json!({"data": {"ca.crt": "second"}}))),
        static_dir: Path::new(STATIC),
    };
    upgrade::invocation(&chart, Options::of(&chart, inputs.config), &inputs)
}

fn text(run: &Invocation, file: &str) -> String {
    String::from_utf8(run.files[file].clone()).unwrap()
}

#[test]
fn set_reads_paths_and_types_as_helm_and_k3s_do() {
    let set = |values: Value| {
        let (mut run, mut flags) = (Invocation::default(), Vec::new());
        let file = set::values(
            &serde_json::from_value(values).unwrap(),
            &mut run,
            &mut flags,
        );
        file.map(|file| (file, flags.join(" ")))
    };
    let given = json!({
        "a.b": 10_000_000, "a.c[1].d": "True", r"notes.example\.org/x": "1", "list": r"{x,y\,z}", "text": r"p,q=$(r)\\\.",
        "z=/etc/shadow,z[0]": "hunter2",
    });
    let file =
        json!({"notes": {"example.org/x": "1"}, "list": ["x", "y,z"], "text": r"p,q=$(r)\."});
    let flags = r"--set=a.b=10000000 --set=a.c[1].d=true --set-file=z\=\/etc\/shadow\,z[0]=./set-2";
    assert_eq!(set(given), Ok((file, flags.to_owned())));
    for key in ["", "a..b", "a[x]", "a[1000]", "z.y", &"a.".repeat(100)] {
        assert_eq!(set(json!({"z": 1, key: 1})), Err(key.to_owned()));
    }
}

#[test]
fn values_and_passwords_are_in_files_and_no_operand_is_a_flag() {
    let spec = json!({
        "chart": "--post-renderer=x", "repo": "https://charts.example.test", "version": "1 --debug", "authSecret": {"name": "login"},
        "valuesContent": "a: chart", "set": {"b": "hunter2"},
    });
    let config = json!({"valuesContent": "a: config"});
    let login = json!({"username": "dQ==", "password": "aHVudGVyMg=="});
    let run = plan(spec.clone(), Some(config), Some(login.clone())).unwrap();
    let upgrade = "upgrade|--install|--namespace=kube-system|--reset-values|--version=1 --debug|--values=./values-0.yaml|--values=./values-1.yaml|--values=./values-2.yaml|--|web|repository/--post-renderer=x";
    assert_eq!(
        Vec::from_iter(run.commands.iter().map(|words| words.join("|"))),
        ["repo|update|--|repository", upgrade]
    );
    let layers = [0, 1, 2].map(|index| text(&run, &format!("values-{index}.yaml")));
    assert_eq!(layers, ["a: chart", "a: config", r#"{"b":"hunter2"}"#]);
    let without = plan(spec.clone(), None, Some(login)).unwrap();
    assert_ne!(run.digest(), without.digest());
    let error = plan(spec.clone(), None, None).unwrap_err();
    assert!(error.to_string().starts_with("Secret login"), "{error}");

    let certificate = json!({"tls.crt": "dQ==", "tls.key": "aHVudGVyMg=="});
    let run = plan(spec, None, Some(certificate)).unwrap();
    assert!(text(&run, "repositories.yaml").contains(r#""keyFile":"./repo-client.key""#));
    let run = plan(
        json!({"chart": "a", "repo": "https://u:hunter2@h"}),
        None,
        None,
    )
    .unwrap();
    assert!(!run.commands.concat().concat().contains("hunter2"));
}

/// A different digest would upgrade every chart that has no version.
#[test]
fn the_digest_of_earlier_releases_stays() {
    let spec = json!({"chart": "a", "repo": "https://h.test", "valuesContent": "a: 1", "set": {"b": "c"}, "jobImage": "x"});
    assert_eq!(
        plan(spec, None, None).unwrap().digest(),
        "vFjq069NefeEFBRZzdDrAxgLlVnWBltAa9Ege3ksLbc"
    );
}

#[test]
fn no_source_is_a_path_of_the_host_beyond_the_static_directory() {
    let source = |name: &str, repo: &str| {
        Source::of(
            &chart(json!({"chart": name, "repo": repo})).spec,
            Path::new(STATIC),
        )
        .ok()
    };
    let api = "https://%{KUBERNETES_API}%/static";
    for (name, repo) in [
        ("/etc/chart", ""),
        (" /etc/chart", ""),
        ("../manifests", ""),
        ("a/../../tls", ""),
        (".", ""),
        ("file:///etc/chart", ""),
        ("file:///etc/chart", "https://h"),
        ("s3://bucket/chart", ""),
        ("a", "file:///etc"),
        ("a", "/etc"),
        ("..", "https://h"),
        ("a/ ..", "https://h"),
        ("/data/server/static/../tls", ""),
        ("/data/server/static2/a.tgz", ""),
        (&*format!("{api}/../tls"), ""),
        (&*format!("{api}/%2e%2e%2Ftls"), ""),
        (&*format!("{api}//etc/chart"), ""),
        (&*format!("{api}/"), ""),
    ] {
        assert_eq!(source(name, repo), None, "{name} {repo}");
    }
    for name in [
        format!("{api}/charts/a%2B1.tgz"),
        format!("{STATIC}/charts/a+1.tgz"),
    ] {
        assert_eq!(
            source(&name, ""),
            Some(Source::Static("charts/a+1.tgz".into()))
        );
    }
    assert_eq!(
        source("b/a", "oci://h/"),
        Some(Source::Url("oci://h/b/a".into()))
    );
    let host = |name, repo| source(name, repo).unwrap().host().unwrap();
    assert_eq!(host("stable/a", ""), "charts.helm.sh");
    assert_eq!(
        host("a", "http://u:p@Charts.default.:80/a@b"),
        "charts.default"
    );
}

#[test]
fn no_link_leads_out_of_the_static_directory() {
    let scratch = Scratch::new("static");
    let root = scratch.0.join("static");
    fs::create_dir_all(root.join("app/templates")).unwrap();
    fs::write(root.join("app/Chart.yaml"), "inside").unwrap();
    fs::write(scratch.0.join("key"), "outside").unwrap();
    symlink("../Chart.yaml", root.join("app/templates/inner")).unwrap();
    let copy = |chart: &str| {
        drop(fs::remove_dir_all(scratch.0.join("to")));
        let copied = static_chart::copy(&root, chart.as_ref(), &scratch.0.join("to/chart"));
        copied.map_err(|error| error.to_string())
    };
    copy("app").unwrap();
    let copied = scratch.0.join("to/chart/templates/inner");
    assert!(!copied.is_symlink() && fs::read(copied).unwrap() == b"inside");

    symlink("../key", root.join("a.tgz")).unwrap();
    symlink("..", root.join("up")).unwrap();
    symlink(scratch.0.join("key"), root.join("app/templates/outer")).unwrap();
    for chart in ["a.tgz", "up/key", "app"] {
        assert!(
            copy(chart).unwrap_err().contains("leaves the static"),
            "{chart}"
        );
    }
    fs::create_dir(root.join("loop")).unwrap();
    symlink(".", root.join("loop/again")).unwrap();
    assert!(copy("loop").unwrap_err().contains("limit"));
}

#[test]
fn helm_inherits_only_proxies_and_trusted_cas() {
    let server = |name: &str| {
        let all = [
            ("https_proxy", "http://p"),
            ("no_proxy", "lan"),
            ("SSL_CERT_FILE", "/ca"),
            ("SAMPAN_TOKEN", "t"),
            ("HELM_PLUGINS", "/p"),
        ];
        all.iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.into())
    };
    let inherited = |direct: &[String]| {
        let all = sandbox::inherited(server, direct).into_iter();
        Vec::from_iter(all.map(|(name, value)| format!("{name}={}", value.display()))).join(" ")
    };
    assert_eq!(
        inherited(&[]),
        "https_proxy=http://p no_proxy=lan SSL_CERT_FILE=/ca"
    );
    assert!(inherited(&["api".to_owned()]).ends_with("NO_PROXY=lan,api no_proxy=lan,api"));
}

#[test]
fn every_field_of_k3s_is_carried_out_or_named() {
    let spec = json!({
        "chart": "a", "repo": "https://h", "bootstrap": true, "helmVersion": "v3", "driver": "configmap", "backOffLimit": 2,
        "failurePolicy": "retry", "serverSide": "false", "forceConflicts": false, "repoCA": "first", "repoCAConfigMap": {"name": "ca"},
    });
    let config = json!({"failurePolicy": "abort", "serverSide": "true", "forceConflicts": true});
    let run = plan(spec, Some(config), None).unwrap();
    let expected = Options {
        server_side: Some(true),
        force_conflicts: true,
        aborts: true,
        back_off_limit: Some(2),
        stores_in_config_maps: true,
        ca_config_map: Some("ca".to_owned()),
        warnings: Vec::new(),
    };
    assert_eq!(run.options, expected);
    assert_eq!(text(&run, "repo-ca.pem"), "first\nsecond");
    assert!(
        run.commands[0]
            .join(" ")
            .contains("--server-side=true --force-conflicts")
    );

    let spec = json!({
        "chart": "oci://h/a", "repo": "https://h", "authSecret": {"name": "a"}, "timeout": "2h", "jobImage": "a", "securityContext": {},
        "podSecurityContext": {}, "failurePolicy": "reinstall", "helmVersion": "v2", "backOffLimit": "1", "valueContent": "a",
        "valuesSecrets": [{"name": "s", "optional": true}], "dockerRegistrySecret": {"name": "r"},
    });
    // {"credsStore":"x"}
    let helper = json!({".dockerconfigjson": "eyJjcmVkc1N0b3JlIjoieCJ9"});
    let run = plan(spec.clone(), Some(json!({"version": "1"})), Some(helper)).unwrap();
    let warnings = run.options.warnings.join("\n");
    let fields = spec.as_object().unwrap().keys().map(String::as_str);
    for field in fields
        .filter(|name| *name != "chart")
        .chain(["version", "valuesSecrets[s].optional"])
    {
        assert!(
            warnings.contains(&format!("spec.{field}")),
            "{field}: {warnings}"
        );
    }
    assert!(!text(&run, "registry.json").contains("credsStore"));
}

#[test]
fn conflicts_are_forced_only_with_server_side_apply() {
    let (new, client_side) = (Value::Null, json!({"apply_method": "csa"}));
    for (server_side, is_helm_3, release, expected) in [
        ("auto", false, &new, "--force-conflicts"),
        ("auto", false, &client_side, ""),
        (
            "true",
            false,
            &client_side,
            "--server-side=true --force-conflicts",
        ),
        ("false", false, &new, "--server-side=false"),
        ("true", true, &new, ""),
    ] {
        let spec = json!({"chart": "oci://h/a", "serverSide": server_side, "forceConflicts": true});
        let mut run = plan(spec, None, None).unwrap();
        let arguments = &mut run.commands[0];
        command::drop_unusable_flags(arguments, &run.options, is_helm_3, release);
        arguments.retain(|one| one.starts_with("--server") || one.starts_with("--force"));
        assert_eq!(arguments.join(" "), expected);
    }
}

#[test]
fn a_secret_with_ignore_updates_is_optional_and_upgrades_nothing() {
    let spec = json!({"chart": "oci://h/a", "valuesSecrets": [{"name": "s", "keys": ["k"], "ignoreUpdates": true}]});
    let absent = plan(spec.clone(), None, None).unwrap();
    let present = plan(spec, None, Some(json!({"k": "YTogMQ=="}))).unwrap();
    assert_eq!(text(&present, "values-1.yaml"), "a: 1");
    assert_eq!(absent.digest(), present.digest());
}

#[test]
fn messages_of_helm_lose_their_passwords() {
    // db: hunter2
    let data = json!({"k": "ZGI6IGh1bnRlcjI="});
    let spec = json!({"chart": "oci://h/a", "valuesContent": "adminPassword: letmein", "valuesSecrets": [{"name": "s", "keys": ["k"]}]});
    let run = plan(spec, None, Some(data)).unwrap();
    assert_eq!(
        run.presentable("'hunter2', 'letmein' at \"https://u:other@h/index.yaml\""),
        "'(hidden)', '(hidden)' at \"https://(hidden)@h/index.yaml\""
    );
    assert_eq!(
        run.presentable("failed to parse ./values-1.yaml: yaml: line 3: unknown anchor 'other'"),
        "key k of Secret s is not a valid YAML mapping at line 3"
    );
}

#[tokio::test]
async fn a_repository_is_found_under_the_names_that_a_pod_would_use() {
    let client = FakeServer::new().client();
    for namespace in ["apps", "kube-system"] {
        let service = json!({"metadata": {"name": "charts", "namespace": namespace}, "spec": {"clusterIP": "10.43.0.7"}});
        client.create(&*object::<Service>(service)).await.unwrap();
    }
    for (host, is_service) in [
        ("charts", true),
        ("charts.apps", true),
        ("charts.apps.svc", true),
        ("charts.apps.svc.home.test", true),
        ("charts.apps.example.org", false),
        ("charts.org", false),
        ("192.0.2.1", false),
    ] {
        let entry = service::resolve(&client, host, "home.test").await.unwrap();
        let found = entry.map(|entry| (entry.address.to_string(), entry.names[0].clone()));
        assert_eq!(
            found,
            is_service.then(|| ("10.43.0.7".to_owned(), host.to_owned()))
        );
    }
}
