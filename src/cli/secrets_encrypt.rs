//! `sampan secrets-encrypt`: shows or rotates the encryption keys of a running server.

use anyhow::Context;
use clap::{Arg, ArgMatches, Command};
use sampan_client::HttpsTransport;
use sampan_config::Settings;
use serde_json::Value;

use crate::connection::{self, SERVER_OPTIONS};
use crate::format;
use crate::options::local_command;
use crate::print;
use crate::status::ClientConfig;

const ACTION: &str = "ACTION";
const STATUS: &str = "status";
const ROTATE: &str = "rotate-keys";
const K3S_ROTATE: &str = "rotate";
const K3S_REENCRYPT: &str = "reencrypt";
const PATH: &str = "/sampan/v1/encryption";

pub(crate) fn cli() -> Command {
    format::with_json(local_command("secrets-encrypt", SERVER_OPTIONS))
        .about("Show or rotate the encryption keys")
        .arg(
            Arg::new(ACTION)
                .required(true)
                .value_parser([STATUS, ROTATE, K3S_ROTATE, K3S_REENCRYPT])
                .hide_possible_values(true)
                .help(
                    "status: list the keys and how many objects each encrypts; rotate-keys: create a key, re-encrypt all \
                     objects and remove the old keys",
                ),
        )
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = connection::settings(matches)?;
    let transport = connection::admin(&settings, "secrets-encrypt")?;
    let action = matches.get_one::<String>(ACTION).map(String::as_str);
    connection::block_on(async {
        match action {
            Some(STATUS) => status(&transport, matches).await,
            Some(ROTATE | K3S_ROTATE | K3S_REENCRYPT) => {
                if format::is_json(matches) {
                    print::warn("sampan: warning: -o json has no effect on a rotation");
                }
                rotate_on_leader(&transport, &settings).await
            }
            other => anyhow::bail!("unknown action {}", other.unwrap_or_default()),
        }
    })
}

async fn rotate_on_leader(transport: &HttpsTransport, settings: &Settings) -> anyhow::Result<()> {
    let members = crate::member::list(transport).await?;
    let Some(leader) = members.iter().find(|member| member.leader) else {
        return rotate(transport).await;
    };
    let config = ClientConfig::of(settings)?.at(&leader.address);
    rotate(&config.transport("sampan-secrets-encrypt")?).await
}

async fn request(transport: &HttpsTransport, method: &str, path: &str) -> anyhow::Result<Value> {
    let method = method.parse()?;
    let path = format!("{PATH}{path}");
    let response = transport.raw(method, &path, "application/json", Vec::new().into());
    let response = response.await.context("the request to the server failed")?;
    Ok(serde_json::from_slice(&response)?)
}

async fn status(transport: &HttpsTransport, matches: &ArgMatches) -> anyhow::Result<()> {
    let state = request(transport, "GET", "").await?;
    format::show(matches, &state, &report(&state));
    Ok(())
}

async fn rotate(transport: &HttpsTransport) -> anyhow::Result<()> {
    let mut progress = request(transport, "POST", "/rotation").await?;
    while progress["running"] == true {
        print::say(encrypted(&progress));
        progress = request(transport, "GET", "/rotation").await?;
    }
    print::say(encrypted(&progress));
    match progress["error"].as_str() {
        None => Ok(()),
        Some(error) => anyhow::bail!("rotation failed, the old keys remain in use: {error}"),
    }
}

fn encrypted(progress: &Value) -> String {
    let objects = progress["objects"].as_u64().unwrap_or_default();
    let seconds = progress["seconds"].as_f64().unwrap_or_default();
    // A rate over so short a time is meaningless.
    let rate = match seconds > 0.01 {
        true => format!(" ({:.0} objects/s)", objects as f64 / seconds),
        false => String::new(),
    };
    format!("{objects} objects re-encrypted in {seconds:.1} s{rate}")
}

/// The keys as a table, and the state of re-encryption.
fn report(state: &Value) -> Vec<String> {
    let text = |value: &Value| match value {
        Value::String(text) => text.clone(),
        value => value.to_string(),
    };
    let outdated = state["outdated"].as_u64().unwrap_or_default();
    let stage = match (&state["rotation"]["running"], outdated) {
        (Value::Bool(true), _) => "a rotation is in progress".to_owned(),
        (_, 0) => "all objects use the current encryption configuration".to_owned(),
        (_, some) => format!(
            "{some} objects use an older encryption configuration; `sampan secrets-encrypt {ROTATE}` re-encrypts them"
        ),
    };
    let mut lines = vec![stage, String::new()];
    lines.push(format!(
        "{:<8}{:<20}{:<12}OBJECTS",
        "ACTIVE", "TYPE", "NAME"
    ));
    for key in state["keys"].as_array().into_iter().flatten() {
        let active = if key["active"] == true { "*" } else { "" };
        lines.push(format!(
            "{active:<8}{:<20}{:<12}{}",
            text(&key["type"]),
            text(&key["name"]),
            key["objects"]
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_state_is_a_table() {
        let state = json!({
            "keys": [
                {"active": true, "type": "AES-GCM", "name": "0a1b2c3d", "objects": 12},
                {"active": false, "type": "AES-CBC", "name": "old", "objects": 3},
            ],
            "outdated": 3,
            "rotation": {"running": false},
        });
        assert_eq!(
            report(&state),
            [
                "3 objects use an older encryption configuration; `sampan secrets-encrypt rotate-keys` re-encrypts them",
                "",
                "ACTIVE  TYPE                NAME        OBJECTS",
                "*       AES-GCM             0a1b2c3d    12",
                "        AES-CBC             old         3",
            ]
        );
        let progress = json!({"objects": 5000, "seconds": 2.5});
        assert_eq!(
            encrypted(&progress),
            "5000 objects re-encrypted in 2.5 s (2000 objects/s)"
        );
    }
}
