//! Projects of several files, and the command line.

use super::*;

#[test]
fn files_come_from_the_flag_the_variable_or_the_search() {
    let mut fixture = Fixture::new(&[
        ("docker-compose.yml", &file_with("dns: $FIRST")),
        ("compose.override.yaml", &file_with("dns: override")),
        ("sub/other.yml", &file_with("dns: other")),
        (".env", "FIRST=main"),
    ]);
    fixture.options.working_dir.push("sub");
    assert_eq!(fixture.web()["dns"], json!(["main", "override"]));

    fixture.write("sub/.env", "COMPOSE_FILE=../docker-compose.yml;other.yml");
    fixture.export("COMPOSE_PATH_SEPARATOR", ";");
    assert_eq!(fixture.web()["dns"], json!(["main", "other"]));

    fixture.options.files = vec!["other.yml".into()];
    assert_eq!(fixture.web()["dns"], json!(["other"]));
    assert_eq!(fixture.project().name, "sub");
    fixture.options.project_directory = Some("..".into());
    assert_eq!(fixture.project().directory, fixture.root);
}

#[test]
fn the_name_needs_no_valid_service() {
    let mut fixture = Fixture::new(&[("compose.yaml", "name: ${NAME:-}\nservices: ${A:?}")]);
    assert_eq!(project_name(&fixture.options).unwrap(), "myapp");
    fixture.export("NAME", "Written");
    assert_eq!(project_name(&fixture.options).unwrap(), "written");
    fixture.write(".env", "COMPOSE_PROJECT_NAME=variable");
    assert_eq!(project_name(&fixture.options).unwrap(), "variable");
    fixture.options.project_name = Some("flag".into());
    assert_eq!(project_name(&fixture.options).unwrap(), "flag");
    fixture.options.project_name = Some("Flag".into());
    assert!(fixture.error().contains("invalid project name"));
}

#[test]
fn the_environment_wins_over_files_and_later_files_over_earlier() {
    let mut fixture = Fixture::new(&[
        ("compose.yaml", &file_with("user: $A-$B")),
        (".env", "A=dot\nB=dot"),
        ("a", "A=a"),
        ("b", "A=b"),
    ]);
    fixture.export("COMPOSE_ENV_FILES", "a,b");
    assert_eq!(fixture.web()["user"], "b-");
    fixture.options.env_files = vec!["a".into()];
    assert_eq!(fixture.web()["user"], "a-");
    fixture.export("A", "shell");
    assert_eq!(fixture.web()["user"], "shell-");
}

#[test]
fn both_formats_read_alike_however_they_are_saved() {
    let compose = "services:
  web: # note
    image: $PLAIN
    env_file: [.env, {path: raw, format: raw}, {path: absent, required: false}]
    label_file: labels
    environment:
      OWN: |
        é
        b
";
    let variables = r#"PLAIN=a#b # note
export SINGLE = '$PLAIN \'\n'

DOUBLE: "$PLAIN \$ \"\t
é" # note
UNSET
OWN=lost
"#;
    let files = [
        ("compose.yaml", compose),
        (".env", variables),
        ("raw", "RAW='$A' #\n"),
        ("labels", "a.b=c\n"),
    ];
    let expected = json!({"PLAIN": "a#b", "SINGLE": "$PLAIN '\\n", "DOUBLE": "a#b $ \"\t\né", "OWN": "é\nb\n", "RAW": "'$A' #"});
    let encodings: [fn(&str) -> Vec<u8>; 4] = [
        |text| text.trim_start_matches('\u{feff}').into(),
        |text| text.into(),
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];

    let fixture = Fixture::new(&[]);
    for encode in encodings {
        for line_end in ["\n", "\r\n", "\r"] {
            for (name, text) in files {
                fixture.write(
                    name,
                    encode(&format!("\u{feff}{text}").replace('\n', line_end)),
                );
            }
            let service = &fixture.project().services["web"];
            assert_eq!(json!(service.environment), expected);
            assert_eq!(service.image.as_deref(), Some("a#b"));
            assert_eq!(service.labels["a.b"], "c");
        }
    }
}

#[test]
fn other_files_have_their_own_directory_and_included_ones_their_own_variables() {
    let fixture = Fixture::new(&[
        (".env", "A=main"),
        ("second.yml", &file_with("user: second")),
        ("sub/.env", "A=sub\nB=sub"),
        (
            "sub/web.yml",
            &file_with("user: $A-$B, volumes: ['./a:/a']"),
        ),
    ]);
    for (file, user) in [
        (
            file_with("extends: {file: sub/web.yml, service: web}").as_str(),
            "main-",
        ),
        ("include: [sub/web.yml, second.yml]", "main-sub"),
    ] {
        fixture.write("compose.yaml", file);
        assert_eq!(fixture.web()["user"], user);
        assert_eq!(fixture.web()["volumes"][0]["source"], "/ROOT/sub/a");
    }

    fixture.write("sub/web.yml", "include: [../compose.yaml]");
    assert_eq!(fixture.error(), "compose.yaml:1: `include` forms a cycle");
}

#[test]
fn profiles_and_names_select_services() {
    let file = "
services:
  web: {image: app}
  db: {image: sql, profiles: [data], volumes: ['rows:/rows']}
  tool: {build: ., profiles: [tools], depends_on: [db]}
volumes: {rows: , unused: }";
    let mut fixture = Fixture::new(&[("compose.yaml", file)]);
    assert_eq!(json!(fixture.project().disabled), json!(["db", "tool"]));
    fixture.options.services = vec!["tool".into()];
    assert!(fixture.error().contains("db, whose profile is not active"));

    fixture.export("COMPOSE_PROFILES", "data");
    let LoadedProject {
        project, config, ..
    } = load(&fixture.options).unwrap();
    assert_eq!(project.services.len(), 3);
    assert_eq!(config.services(), ["db", "tool"]);
    assert_eq!(config.images(), ["sql", "myapp-tool"]);
    assert_eq!(config.volumes(), ["rows"]);
    assert_eq!(config.profiles(), ["data", "tools"]);

    fixture.options.no_deps = true;
    assert_eq!(json!(fixture.project().selected), json!(["tool"]));
}
