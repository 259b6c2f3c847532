//! Seeded random files, checked against simple models.

use rand::prelude::*;

use super::*;

const SET: &str = "$EMPTY ${ } $$ '\"";
const ENVIRONMENT: [(&str, &str); 2] = [("SET", SET), ("EMPTY", "")];

fn seeds() -> impl Iterator<Item = StdRng> {
    let is_long = std::env::var("SAMPAN_TEST_LONG").is_ok_and(|value| value == "1");
    let first: u64 =
        std::env::var("SAMPAN_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    (first..first + if is_long { 20_000 } else { 200 }).map(StdRng::seed_from_u64)
}

/// A template, and what it expands to.
fn template(random: &mut StdRng, depth: usize) -> (String, String) {
    let piece = |random: &mut StdRng| {
        let (name, value) = *[("SET", Some(SET)), ("EMPTY", Some("")), ("UNSET", None)]
            .choose(random)
            .unwrap();
        let literal = *[
            "a", "é", "$", "{b}", ":-", " #", "\\", "\n", "010", "1_0", "null",
        ]
        .choose(random)
        .unwrap();
        let colon = *["", ":"].choose(random).unwrap();
        let present = value.filter(|value| colon.is_empty() || !value.is_empty());
        let (word, expanded) = template(random, depth - 1);
        match random.random_range(0..6) {
            0 => (format!("${name}/"), format!("{}/", value.unwrap_or(""))),
            1 => (
                format!("${{{name}{colon}-{word}}}"),
                present.map_or(expanded, str::to_owned),
            ),
            2 => (
                format!("${{{name}{colon}+{word}}}"),
                present.map_or(String::new(), |_| expanded),
            ),
            3 => (format!("${{SET{colon}?{word}}}"), SET.to_owned()),
            _ => (literal.replace('$', "$$"), literal.to_owned()),
        }
    };
    (0..random.random_range(0..=depth))
        .map(|_| piece(random))
        .unzip()
}

#[test]
fn templates_expand_once_and_config_reads_back() {
    for mut random in seeds() {
        let (template, expected) = template(&mut random, 4);
        let file = file_with(&format!("command: [{}]", json!(template)));
        let config = from_text(&file, &ENVIRONMENT).unwrap().config;
        for file in [file, config.to_yaml(), config.to_json()] {
            let project = from_text(&file, &ENVIRONMENT).unwrap().project;
            assert_eq!(
                json!(project.services["web"].command),
                json!([expected]),
                "{file}"
            );
        }
    }
}

/// The keys of one more file. `expected` follows what its labels and mounts should merge to.
fn layer(random: &mut StdRng, expected: &mut StringMap) -> String {
    let entry = |_| {
        (
            format!("/{}", random.random_range(0..5)),
            format!("/{}", random.random::<u8>()),
        )
    };
    let entries = StringMap::from_iter((0..2).map(entry));
    let tag = *["", "", "", "!override", "!reset"].choose(random).unwrap();
    if !tag.is_empty() {
        expected.clear();
    }
    if tag != "!reset" {
        expected.extend(entries.clone());
    }

    let mounts = Json::from_iter(
        entries
            .iter()
            .map(|(target, source)| format!("{source}:{target}")),
    );
    let labels = if random.random() {
        json!(entries)
    } else {
        entries
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect()
    };
    format!("labels: {tag} {labels}, volumes: {tag} {mounts}")
}

#[test]
fn the_last_layer_wins_in_overrides_and_in_extends() {
    for mut random in seeds() {
        let mut expected = StringMap::new();
        let layers = [(); 3].map(|()| layer(&mut random, &mut expected));
        let [first, second, third] = &layers;
        let extended = format!(
            "services: {{a: {{image: app, {first}}}, b: {{extends: a, {second}}}, web: {{extends: b, {third}}}}}"
        );
        let overridden = layers.map(|keys| file_with(&keys)).join("---\n");

        for file in [extended, overridden] {
            let service = &from_text(&file, &[]).unwrap().project.services["web"];
            let mounts = service
                .volumes
                .iter()
                .map(|mount| (mount.target.clone(), mount.source.clone().unwrap()));
            assert_eq!(mounts.len(), expected.len(), "{file}");
            assert_eq!(StringMap::from_iter(mounts), expected, "{file}");
            assert_eq!(service.labels, expected, "{file}");
        }
    }
}

#[test]
fn arbitrary_text_loads_or_is_refused_with_a_line() {
    let alphabet = Vec::from_iter("$${}[]:-/\\'\"#=~.,&*! \n019amé€".chars());
    let keys = Vec::from_iter(schema::SERVICE.fields().map(|(key, _)| key));
    let fixture = Fixture::new(&[("compose.yaml", &file_with(""))]);
    for mut random in seeds() {
        let text: String = (0..random.random_range(0..9))
            .map(|_| alphabet.choose(&mut random).unwrap())
            .collect();
        let key = keys.choose(&mut random).unwrap();
        fixture.write(".env", format!("A=\"{text}\"\nB={text}"));

        let values = [json!(text).to_string(), json!([text]).to_string(), text];
        let results = values
            .iter()
            .map(|value| from_text(&file_with(&format!("{key}: {value}")), &[]));
        for errors in results
            .chain([load(&fixture.options)])
            .filter_map(Result::err)
        {
            assert!(
                errors.0.iter().all(|error| error.location.is_some()),
                "{errors}"
            );
        }
    }
}
