#![allow(clippy::unwrap_used)]

use super::parse::parse;

const TWO: &str = "# first\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata:\n  text: |\n    ---\n    x\n--- # second\n\n{\n\t\"apiVersion\": \"v1\", \"kind\": \"List\", \"items\": [{\"apiVersion\": \"apps/v1\", \"kind\": \"Deployment\", \"metadata\": {\"name\": \"b\"}}]}\n---\n";

#[test]
fn files_read_the_same_however_they_were_saved() {
    let windows = format!("\u{feff}{}", TWO.replace('\n', "\r\n"));
    let wide: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [TWO.as_bytes(), windows.as_bytes(), &wide] {
        let documents = parse("f", bytes, None).unwrap();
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
fn errors_name_the_line_of_the_file_and_quote_nothing() {
    for (tail, expected) in [
        ("kind: Secret\nkey: hunter2: x\n", "f:16: "),
        ("kind: Secret\n", "f:15: an object needs"),
        ("- hunter2\n", "f:15: an object needs"),
    ] {
        let error = parse("f", format!("{TWO}{tail}").as_bytes(), None)
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(expected) && !error.contains("hunter2"),
            "{error}"
        );
    }
    assert!(parse("f", &[0xc3, 0x28], None).is_err());
    assert!(parse("f", "[".repeat(100_000).as_bytes(), None).is_err());
}
