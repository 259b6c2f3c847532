#![allow(clippy::unwrap_used)]

use std::fs;

use super::files::Watches;
use super::parse::{Budget, Document, Problem};
use crate::testing::Scratch;

fn parse(bytes: &[u8]) -> Result<Vec<Document>, Problem> {
    super::parse::parse("f", bytes.to_vec(), None, &mut { Budget::FULL }).map(Option::unwrap)
}

const TWO: &str = "# first\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata:\n  text: |\n    ---\n    x\n--- # second\n\n{\n\t\"apiVersion\": \"v1\", \"kind\": \"List\", \"items\": [{\"apiVersion\": \"apps/v1\", \"kind\": \"Deployment\", \"metadata\": {\"name\": \"b\"}}]}\n---\n";

#[test]
fn files_read_the_same_however_they_were_saved() {
    let windows = format!("\u{feff}{}", TWO.replace('\n', "\r\n"));
    let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [TWO.as_bytes(), windows.as_bytes(), &wide] {
        let documents = parse(bytes).unwrap();
        let found = documents
            .iter()
            .map(|one| (one.line, one.group(), one.version(), one.name()));
        assert_eq!(
            found.collect::<Vec<_>>(),
            [(3, "", "v1", "a"), (12, "apps", "v1", "b")]
        );
        assert_eq!(documents[0].object["data"]["text"], "---\nx\n");
    }
}

#[test]
fn only_a_file_without_any_field_of_an_object_is_no_manifest() {
    let read = |text: &str| super::parse::parse("f", text.into(), None, &mut { Budget::FULL });
    for text in [
        "{\"extends\": [\"config:recommended\"]}",
        "---\nimage: {tag: 1}\n",
        "apiVersion: kustomize.config.k8s.io/v1beta1\nkind: Kustomization\n",
    ] {
        assert!(matches!(read(text), Ok(None)), "{text}");
    }
    for text in [
        "Kind: Pod",
        "spec: {}",
        "{\"extends\":",
        "apiVers",
        "a: 1\n---\nkind: Pod",
    ] {
        assert!(read(text).is_err(), "{text}");
    }
}

#[test]
fn errors_name_the_line_of_the_file_and_quote_nothing() {
    for (tail, expected) in [
        ("kind: Secret\nkey: hunter2: x\n", "f:16: "),
        ("kind: Secret\n", "f:15: an object needs"),
        ("- hunter2\n", "f:15: an object needs"),
    ] {
        let error = parse(format!("{TWO}{tail}").as_bytes())
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(expected) && !error.contains("hunter2"),
            "{error}"
        );
    }
    assert!(parse(&[0xc3, 0x28]).is_err());
    assert!(parse("[".repeat(100_000).as_bytes()).is_err());
}

#[test]
fn files_past_a_limit_are_refused_with_it() {
    let rows = r#"{"t":"a,\"b","v":1},"#.repeat(60_000);
    let aliases = format!("a: &a {}\nb: [{}]\n", "x".repeat(1 << 20), "*a,".repeat(40));
    let named = "apiVersion: v1\nkind: A\nmetadata: {name: a}\n";
    for (text, limit) in [
        (format!("[{rows}1]"), "250000 keys and values"),
        (format!("{{\"cut\": [{rows}"), "250000 keys and values"),
        ("---\nnull\n".repeat(5001), "5000 objects"),
        (format!("---\n{named}{aliases}").repeat(2), "64 MiB"),
    ] {
        let error = parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.ends_with(limit), "{error}");
    }
    let commas = format!(
        r#"{{"apiVersion": "v1", "kind": "A", "metadata": {{"name": "\"{}"}}}}"#,
        ",".repeat(300_000)
    );
    assert_eq!(parse(commas.as_bytes()).unwrap().len(), 1);
}

#[tokio::test]
async fn a_directory_past_a_limit_keeps_its_other_files() {
    let scratch = Scratch::new("manifest-limits");
    let mut watches = Watches::new(|| {});
    let item = "{\"apiVersion\": \"v1\", \"kind\": \"A\", \"metadata\": {\"name\": \"a\"}}\n";
    fs::write(scratch.0.join("a.json"), item).unwrap();
    let list = format!(
        "{{\"kind\": \"List\", \"items\": [{}]}}",
        vec![item; 5000].join(",")
    );
    fs::write(scratch.0.join("b.json"), list).unwrap();
    fs::write(scratch.0.join("c.json"), item).unwrap();
    for _ in 0..2 {
        let scan = watches.scan(scratch.0.clone(), None).await;
        assert_eq!(scan.documents.len(), 2);
        let expected = "b.json: the manifests directory may have at most 5000 objects";
        assert_eq!(
            Vec::from_iter(scan.problems.iter().map(Problem::to_string)),
            [expected]
        );
    }
    fs::write(scratch.0.join("b.json"), item).unwrap();
    assert!(
        watches
            .scan(scratch.0.clone(), None)
            .await
            .problems
            .is_empty()
    );

    // Eight levels of these would be 16 million directories.
    for index in 0..8 {
        std::os::unix::fs::symlink(".", scratch.0.join(format!("loop-{index}"))).unwrap();
    }
    let first = watches.scan(scratch.0.clone(), None).await.problems[0].to_string();
    assert!(first.ends_with("10000 files and directories"), "{first}");
}

#[tokio::test]
async fn k3s_files_are_read_once_they_appear_and_prune_nothing_when_they_go() {
    let scratch = Scratch::new("manifest-k3s");
    let own = scratch.0.join("own");
    let k3s = scratch.0.join("k3s/server/manifests");
    fs::create_dir(&own).unwrap();
    fs::write(own.join("app.yaml"), TWO).unwrap();
    let woken = std::sync::Arc::new(tokio::sync::Notify::new());
    let wake = std::sync::Arc::clone(&woken);
    let mut watches = Watches::new(move || wake.notify_one());
    let scan = watches.scan(own.clone(), Some(k3s.clone())).await;
    assert!(scan.problems.is_empty() && scan.documents.len() == 2);

    fs::create_dir_all(&k3s).unwrap();
    fs::write(k3s.join("vip.yaml"), TWO).unwrap();
    let timeout = std::time::Duration::from_secs(60);
    tokio::time::timeout(timeout, woken.notified())
        .await
        .unwrap();
    let documents = watches.scan(own.clone(), Some(k3s.clone())).await.documents;
    assert_eq!(documents[0].file, "app.yaml");
    let vip = &documents[2].file;
    assert!(!super::is_withdrawn_k3s_file(vip, &documents));

    fs::write(k3s.join("vip.yaml"), "").unwrap();
    let emptied = watches.scan(own.clone(), Some(k3s)).await.documents;
    assert!(super::is_withdrawn_k3s_file(vip, &emptied));
    assert!(!super::is_withdrawn_k3s_file("app.yaml", &[]));

    // With k3s's data directory as ours.
    let shared = watches.scan(own.clone(), Some(own)).await.documents;
    assert_eq!(shared.len(), 2);
    assert!(super::is_withdrawn_k3s_file(&shared[0].file, &[]));
}

#[test]
fn only_an_edit_ends_an_undo() {
    use serde_json::{from_value, json};

    let entry = |digest: &str| -> super::Entry {
        from_value(json!({"file": "a.yaml", "uid": "1", "absent": false, "digest": digest}))
            .unwrap()
    };
    let of_0_8 = from_value(json!({"file": "a.yaml", "uid": "1", "absent": false})).unwrap();
    for (recorded, manager, expected) in [
        (Some(entry("same")), "kubectl", true),
        (Some(entry("other")), super::MANAGER, false),
        (Some(of_0_8), super::MANAGER, true),
        (None, super::MANAGER, true),
        (None, "kubectl", false),
    ] {
        let live = json!({"metadata": {"managedFields": [{"manager": manager}]}});
        let is_unchanged = super::is_unchanged(&entry("same"), recorded.as_ref(), &live);
        assert_eq!(is_unchanged, expected, "{recorded:?} {manager}");
    }
}
