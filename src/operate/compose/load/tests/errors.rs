//! Bad input, and input past the limits.

use super::*;

fn assert_refused(file: &str, expected: &str) {
    let error = from_text(file, &[]).unwrap_err().to_string();
    assert!(error.contains(expected), "expected {expected}, got {error}");
    assert!(
        error.contains("stdin:") && !error.contains("hunter2"),
        "{error}"
    );
}

#[test]
fn errors_name_the_cause_and_quote_no_value() {
    let table = r#"
        imge: a => unknown key imge in web
        user: a,hunter2 => unknown key (hidden)
        image: hunter2 => duplicate key image
        user: *hunter2 => invalid YAML
        x-a: &a [*a] => inside its own anchor
        user: "${hunter2" => invalid `${...}`
        user: "${A:?set it}" => required variable A has no value: set it
        tty: hunter2 => tty must be true or false
        command: 'a "hunter2' => unclosed quote
        environment: [A: hunter2] => expected a string
        environment: [A = hunter2] => ends in a space
        ports: ["1-2:1-3"] => invalid port
        ports: [{target: 65536}] => ports.0.target is invalid
        ports: [{target: 1, host_ip: hunter2}] => host_ip is invalid
        ports: [{published: 1}] => `target` is missing
        volumes: ["${DATA}:/a"] => variable DATA is not set
        volumes: ['C:\a:/a'] => Windows drive
        volumes: ["data:/a"] => data is not defined
        secrets: [key] => key is not defined
        network_mode: "service:vpn" => vpn is not defined
        network_mode: host, networks: [default] => exclude each other
        scale: 1, deploy: {replicas: 2} => `scale` differs
        healthcheck: {test: [curl]} => must begin with CMD
        links: [web] => dependency cycle: web -> web
        extends: web => `extends` forms a cycle
        extends: {file: "oci://a", service: a} => only a local file
        env_file: absent.env => cannot read absent.env
        "\e[2J": a => unknown key \u{1b}[2J
    "#;
    for [keys, expected] in rows(table) {
        assert_refused(&file_with(keys), expected);
    }
}

#[test]
fn a_no_break_space_is_named() {
    for file in ["name:\u{a0}a", "services:\n\u{a0} web:\n\u{a0}   image: a"] {
        assert_refused(file, "no-break space");
    }
}

#[test]
fn errors_are_reported_together_in_the_order_of_lines() {
    assert_refused(
        "services:\n  web:\n    tty: 3\n    cpus: a",
        "stdin:3: tty must be true or false\nstdin:4: cpus must be a number",
    );
}

#[test]
fn dropped_text_is_a_warning_that_does_not_quote_it() {
    for keys in [
        "user: pa$hunter2",
        "command: a && hunter2",
        "user: !hunter2 ",
    ] {
        let warnings = from_text(&file_with(keys), &[]).unwrap().warnings;
        assert_eq!(warnings.len(), 1, "{keys}");
        assert!(!warnings[0].message.contains("hunter2"));
    }
}

/// Forty lines made of `line`, each with its own number for `THIS` and the one before for `LAST`.
fn chain(first: &str, line: &str) -> String {
    (1..=40).fold(first.to_owned(), |text, number| {
        text + "\n"
            + &line
                .replace("THIS", &number.to_string())
                .replace("LAST", &(number - 1).to_string())
    })
}

#[test]
fn nesting_is_limited() {
    for file in [
        format!("x-a: {}{}", "[".repeat(40), "]".repeat(40)),
        format!("x-a: {}{}", "${A:-".repeat(40), "}".repeat(40)),
        chain("x-0: &0 a", "x-THIS: &THIS [*LAST]"),
        chain("services:\n s0: {image: a}", " sTHIS: {extends: sLAST}"),
    ] {
        assert_refused(&file, "deeper than 32 levels");
    }
}

#[test]
fn size_is_limited() {
    assert_refused(
        &"#".repeat(MAX_FILE_BYTES as usize + 1),
        "larger than 4 MiB",
    );
    assert_refused(
        &chain("x-0: &0 a", "x-THIS: &THIS [*LAST, *LAST]"),
        "more than 32 MiB",
    );

    let fixture = Fixture::new(&[(".env", &chain("A0=a", "ATHIS=$ALAST$ALAST"))]);
    assert!(fixture.error().contains("more than 32 MiB"));
}

#[test]
fn a_bad_variable_file_names_its_line() {
    for line in ["B hunter2", "B='hunter2", "B=${hunter2"] {
        let error = Fixture::new(&[(".env", &format!("A='1\n2'\n# note\n{line}\n"))]).error();
        assert!(
            error.starts_with(".env:4: ") && !error.contains("hunter2"),
            "{error}"
        );
    }
}
