//! `sampan token`: creates, lists and deletes the expiring tokens with which agents join.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::{Arg, ArgAction, ArgMatches, Command};
use jiff::Timestamp;
use sampan_client::{Client, HttpsTransport};
use sampan_cluster::bootstrap_token::{self, TokenInfo};
use sampan_config::Settings;
use sampan_config::units;
use sampan_pki::JoinToken;
use sampan_util::text::is_unprintable;
use serde_json::Value;
use serde_json::json;

use crate::action::actions;
use crate::connection::{self, SERVER_OPTIONS};
use crate::format;
use crate::options::local_command;
use crate::print;

const TTL: &str = "ttl";
const DESCRIPTION: &str = "description";
const PRINT_JOIN_COMMAND: &str = "print-join-command";
const TOKENS: &str = "ID";

actions! {
    enum Action {
        Create = "create",
        List = "list",
        Delete = "delete",
    }
}

pub(crate) fn cli() -> Command {
    let create = local_command(Action::Create.name(), SERVER_OPTIONS)
        .about("Create a token and print it")
        .args([
            Arg::new(TTL)
                .long(TTL)
                .value_name("DURATION")
                .default_value("24h")
                .value_parser(ttl)
                .help("Time until the token expires, such as 30m, 2h or 7d; 0 never expires"),
            Arg::new(DESCRIPTION)
                .long(DESCRIPTION)
                .value_name("TEXT")
                .help("What the token is for, shown by `sampan token list`"),
            Arg::new(PRINT_JOIN_COMMAND)
                .long(PRINT_JOIN_COMMAND)
                .action(ArgAction::SetTrue)
                .help("Print the command that installs an agent from this server, instead of the token alone"),
        ]);
    let list = format::with_json(local_command(Action::List.name(), SERVER_OPTIONS))
        .about("List the tokens, without their secrets");
    let delete = local_command(Action::Delete.name(), SERVER_OPTIONS)
        .about("Delete tokens; nodes that joined with them keep working")
        .arg(
            Arg::new(TOKENS)
                .required(true)
                .num_args(1..)
                .help("ID of a token, or the whole token"),
        );
    Command::new("token")
        .about("Create and manage the tokens that add machines")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands([create, list, delete])
}

fn ttl(text: &str) -> Result<Duration, &'static str> {
    match units::duration(text) {
        Some(ttl) if ttl.is_zero() || ttl >= Duration::from_secs(1) => Ok(ttl),
        _ => Err("expected a duration of at least one second, such as 30m, 2h or 7d, or 0"),
    }
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let (action, matches) = Action::of(matches)?;
    let settings = connection::settings(matches)?;
    let transport = connection::admin(&settings, "token")?;
    let client = Client::new(Arc::new(transport.clone()));
    connection::block_on(async {
        match action {
            Action::Create => create(&client, &transport, &settings, matches).await,
            Action::Delete => delete(&client, matches).await,
            Action::List => {
                let tokens = bootstrap_token::list(&client).await;
                let tokens = tokens.context("failed to list the tokens")?;
                let objects = tokens.iter().map(|token| json!({"id": token.id, "expires": token.expires, "description": token.description}));
                format::show(
                    matches,
                    &objects.collect(),
                    &table(&tokens, Timestamp::now()),
                );
                Ok(())
            }
        }
    })
}

async fn create(
    client: &Client,
    transport: &HttpsTransport,
    settings: &Settings,
    matches: &ArgMatches,
) -> anyhow::Result<()> {
    let tls = settings.server_dir().join("tls");
    let server_ca = sampan_util::file::read_text(&tls.join("server-ca.crt"))?;
    // Whatever can fail comes first, so that no token is left behind unprinted.
    let join = match matches.get_flag(PRINT_JOIN_COMMAND) {
        true => Some((
            advertised_url(transport).await?,
            sampan_pki::server::serving_key_pin(&tls)?,
        )),
        false => None,
    };
    let ttl = matches
        .get_one::<Duration>(TTL)
        .filter(|ttl| !ttl.is_zero());
    let expires = ttl
        .map(|ttl| Timestamp::now().checked_add(*ttl))
        .transpose()?;
    let description = matches
        .get_one::<String>(DESCRIPTION)
        .map_or("", String::as_str);
    anyhow::ensure!(
        settings.apiserver.identity.bootstrap_tokens,
        "the server would not accept the token: remove enable-bootstrap-token-auth=false from its --kube-apiserver-arg"
    );
    let token = bootstrap_token::create(client, expires, description).await;
    let token = token.context("failed to create the token")?;
    print::say(match join {
        Some((server, pin)) => {
            sampan_cluster::release::join_command(&server, &pin, &token, "agent")
        }
        None => JoinToken::new(&server_ca, "node", &token).format(),
    });
    Ok(())
}

/// Where other machines reach the server, as it reports in discovery.
pub(crate) async fn advertised_url(transport: &HttpsTransport) -> anyhow::Result<String> {
    let versions = transport.get_path("/api").await;
    let versions: Value = serde_json::from_slice(&versions.context("failed to reach the server")?)?;
    let address = versions["serverAddressByClientCIDRs"][0]["serverAddress"].as_str();
    let address = address.filter(|address| !address.starts_with("localhost:"));
    let address = address.context(
        "the server has no address for other machines: start it with --advertise-address",
    )?;
    Ok(format!("https://{address}"))
}

async fn delete(client: &Client, matches: &ArgMatches) -> anyhow::Result<()> {
    let given = matches.get_many::<String>(TOKENS).into_iter().flatten();
    // The argument is not repeated in the error: it may be a secret.
    let ids: Option<Vec<String>> = given.map(|text| bootstrap_token::id_of(text)).collect();
    let ids = ids.context("expected an ID from `sampan token list`, or a token from `sampan token create`; nothing was deleted")?;
    let mut unknown = Vec::new();
    for id in ids {
        match bootstrap_token::delete(client, &id).await {
            Ok(()) => print::say(format_args!("token {id} deleted")),
            Err(error) if error.is_not_found() => unknown.push(id),
            Err(error) => return Err(error).context(format!("failed to delete token {id}")),
        }
    }
    anyhow::ensure!(unknown.is_empty(), "no such token: {}", unknown.join(", "));
    Ok(())
}

fn table(tokens: &[TokenInfo], now: Timestamp) -> Vec<String> {
    let row = |id: &str, ttl: &str, expires: &str, description: &str| {
        format!("{id:<9}{ttl:<11}{expires:<23}{description}")
            .trim_end()
            .to_owned()
    };
    let mut lines = vec![row("TOKEN", "TTL", "EXPIRES", "DESCRIPTION")];
    for token in tokens {
        let ttl = match token.expires.map(|at| at.as_second() - now.as_second()) {
            None => "<forever>".to_owned(),
            Some(..=0) => "<expired>".to_owned(),
            Some(seconds @ ..120) => format!("{seconds}s"),
            Some(seconds @ ..7_200) => format!("{}m", seconds / 60),
            Some(seconds @ ..172_800) => format!("{}h", seconds / 3_600),
            Some(seconds) => format!("{}d", seconds / 86_400),
        };
        let expires = token
            .expires
            .map_or("<never>".to_owned(), |at| format!("{at:.0}"));
        // A description must not move the cursor or forge a row.
        let description = token.description.replace(is_unprintable, " ");
        lines.push(row(&token.id, &ttl, &expires, &description));
    }
    lines
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tokens_are_listed_one_per_line() {
        let at = |seconds: i64| Timestamp::from_second(1_800_000_000 + seconds).unwrap();
        let token = |id: &str, left: Option<i64>, description: &str| TokenInfo {
            id: id.to_owned(),
            expires: left.map(at),
            description: description.to_owned(),
        };
        let tokens = [
            token("aaaaaa", Some(86_399), "two\nlines"),
            token("bbbbbb", None, ""),
            token("cccccc", Some(0), ""),
        ];
        assert_eq!(
            table(&tokens, at(0)),
            [
                "TOKEN    TTL        EXPIRES                DESCRIPTION",
                "aaaaaa   23h        2027-01-16T07:59:59Z   two lines",
                "bbbbbb   <forever>  <never>",
                "cccccc   <expired>  2027-01-15T08:00:00Z",
            ]
        );
    }

    #[test]
    fn a_ttl_is_zero_or_at_least_a_second() {
        for (text, seconds) in [("0", 0), ("0s", 0), ("1.5h", 5_400), ("7d", 604_800)] {
            assert_eq!(ttl(text), Ok(Duration::from_secs(seconds)));
        }
        for text in ["", "10", "-1h", "5ms", "soon"] {
            assert!(ttl(text).is_err(), "{text}");
        }
    }
}
