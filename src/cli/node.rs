//! `sampan node`: lists and reboots machines, and locks a lost one out of the cluster.

pub(crate) mod list;
mod reboot;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use clap::{Arg, ArgAction, ArgMatches, Command};
use sampan_client::node_trust::{NodeTrust, token_digest};
use sampan_client::{Client, HttpsTransport};
use sampan_cluster::ha::members::MemberView;
use sampan_cluster::revoke::{self, Exposure, Target};
use sampan_config::Settings;
use sampan_pki::JoinToken;

use crate::action::actions;
use crate::connection::{self, SERVER_OPTIONS};
use crate::options::local_command;
use crate::print::say;
use crate::status::ClientConfig;

const NAME: &str = "NAME";
const FORCE: &str = "force";
const KEEP_SERVER_TOKEN: &str = "keep-server-token";
const END_SHARED: &str = "end-shared-identities";
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

actions! {
    enum Action {
        List = "list",
        Reboot = "reboot",
        RebootWindow = "reboot-window",
        Revoke = "revoke",
    }
}

fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .long(name)
        .action(ArgAction::SetTrue)
        .help(help)
}

pub(crate) fn cli() -> Command {
    let revoke = local_command(Action::Revoke.name(), SERVER_OPTIONS)
        .about("Lock a lost machine out: refuse its certificates and all existing join tokens, and delete its Node and Pods")
        .args([
            Arg::new(NAME).required(true).help("The node's name"),
            flag(FORCE, "Revoke a name that the cluster has no record of, such as a Node deleted long ago, or one that is revoked already"),
            flag(KEEP_SERVER_TOKEN, "Keep the server token valid if it differs from the agents' token; use only if the machine never had it"),
            flag(END_SHARED, "Accepted, and the default").hide(true),
        ]);
    Command::new("node")
        .about("List or reboot machines, or lock a lost one out")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(
            crate::format::with_json(local_command(Action::List.name(), SERVER_OPTIONS))
                .about("List the machines and their state"),
        )
        .subcommands(reboot::commands())
        .subcommand(revoke)
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let (action, matches) = Action::of(matches)?;
    match action {
        Action::List => connection::block_on(list::run(matches)),
        Action::Reboot => connection::block_on(reboot::run(matches)),
        Action::RebootWindow => connection::block_on(reboot::window(matches)),
        Action::Revoke => run_revoke(matches),
    }
}

fn run_revoke(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = connection::settings(matches)?;
    let name = matches
        .get_one::<String>(NAME)
        .context("no node was given")?;
    let name = name.to_ascii_lowercase();
    ensure!(
        sampan_pki::node_name::secret_name(&name).is_some(),
        "{name:?} is not a node name; see `kubectl get nodes`"
    );
    let transport = connection::admin(&settings, "node")?;
    ensure!(
        sampan_data_dir::stored_node_name(&settings).as_ref() != Some(&name),
        "{name} is this machine; run the command on another server"
    );
    connection::block_on(revoke(&settings, &transport, &name, matches))
}

async fn revoke(
    settings: &Settings,
    transport: &HttpsTransport,
    name: &str,
    matches: &ArgMatches,
) -> anyhow::Result<()> {
    let client = Client::new(Arc::new(transport.clone()));
    let exposure = Exposure::fetch(transport, name)
        .await
        .context("nothing was revoked")?;
    let (target, members) = tokio::join!(
        Target::observe(&client, name),
        crate::member::list(transport)
    );
    let (target, members) = (target?, members?);
    let member = members.iter().find(|one| one.name == name);
    ensure!(
        member.is_some() || matches.get_flag(FORCE) || target.is_known(&client).await?,
        "the cluster has no node {name}; see `kubectl get nodes`. If its Node was deleted long ago, add --{FORCE}"
    );
    let labels = target
        .node
        .as_ref()
        .and_then(|node| node.metadata.labels.as_ref());
    let is_server = member.is_some() || labels.is_some_and(|all| all.contains_key(SERVER_LABEL));
    let with_server_token =
        is_server || (target.may_hold_server_token() && !matches.get_flag(KEEP_SERVER_TOKEN));

    let unfinished = || format!("{name} is not fully revoked; run the command again");
    let report = settings.server_dir().join(format!("revoked-{name}.txt"));
    // Tokens that were made since cannot be on the machine.
    let is_repeated = target.is_done() && !matches.get_flag(FORCE);
    if is_repeated {
        say(format_args!(
            "{name} is revoked already. What it could read is in {} on the server that revoked it. Newer join \
             tokens stay valid: if it has joined again since, run this with --{FORCE}",
            report.display()
        ));
        // It may have joined again and been deleted since.
        NodeTrust::update(&client, |trust| target.revoke_in(trust, SystemTime::now())).await?;
    } else {
        // The tokens go first: one that is used after the record is written would join at the new generation.
        let deleted = revoke::delete_tokens(&client)
            .await
            .with_context(unfinished)?;
        let trust = NodeTrust::update(&client, |trust| {
            target.revoke_in(trust, SystemTime::now());
            trust.tokens.extend(exposure.tokens(with_server_token));
        });
        let trust = trust.await.with_context(unfinished)?;
        say(format_args!(
            "revoked the certificates of {name} and the ServiceAccount tokens of its Pods"
        ));
        // Before the Pods go: afterwards the list cannot be made again.
        let mut lines = exposure_lines(&target, &exposure);
        let ends_server_joins =
            !members.is_empty() && trust.tokens.contains(&exposure.server_token);
        lines.extend(token_lines(&deleted, ends_server_joins));
        lines.iter().for_each(say);
        match append(&report, &lines) {
            Ok(()) => say(format_args!(
                "\nThese lists are also in {}",
                report.display()
            )),
            Err(error) => say(format_args!(
                "\nCopy these lists: cannot write {}: {error}",
                report.display()
            )),
        }
        let pods = target.remove(&client).await.with_context(unfinished)?;
        say(format_args!("\ndeleted the Node and its Pods ({pods})"));
    }

    let others = members
        .iter()
        .filter(|one| one.name != name && !one.witness);
    let tokens = query_servers(settings, others, name, with_server_token).await?;
    if !is_repeated {
        let all_tokens = NodeTrust::update(&client, |trust| trust.tokens.extend(tokens.clone()));
        all_tokens.await.with_context(unfinished)?;
    }
    if !target.names_without_node.is_empty() {
        say(format_args!(
            "these names hold certificates but have no Node; revoke those that you do not know: {}",
            target.names_without_node.join(", ")
        ));
    }
    if is_server {
        say(server_advice(name, member.is_some()));
        if members.iter().any(|one| one.etcd) {
            say("Before all that, shut it out of etcd: its client certificate there can change every object.".to_owned());
        }
    }
    Ok(())
}

/// A run that continues an interrupted one finds fewer Pods, so it must not replace the first list.
fn append(path: &Path, lines: &[String]) -> std::io::Result<()> {
    let mut file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    writeln!(file, "# {:.0}{}", jiff::Timestamp::now(), lines.join("\n"))
}

/// Returns the servers' permanent tokens, which can differ. A server responds only once it has caught up, so its
/// response also confirms the revocation.
async fn query_servers(
    settings: &Settings,
    servers: impl Iterator<Item = &MemberView>,
    node: &str,
    with_server_token: bool,
) -> anyhow::Result<BTreeSet<String>> {
    let mut tokens = BTreeSet::new();
    for MemberView { name, address, .. } in servers {
        let transport = ClientConfig::of(settings)?
            .at(address)
            .transport("sampan-node")?;
        match tokio::time::timeout(SERVER_TIMEOUT, Exposure::fetch(&transport, node)).await {
            Ok(Ok(exposure)) => {
                tokens.extend(exposure.tokens(with_server_token));
                say(format_args!("server {name}: confirmed"));
            }
            _ => say(format_args!(
                "server {name}: no response; it applies the revocation before it serves again"
            )),
        }
    }
    Ok(tokens)
}

fn exposure_lines(target: &Target, exposure: &Exposure) -> Vec<String> {
    let section = |title: &str, names: Vec<String>| match names.is_empty() {
        true => vec![format!("\n{title}: none")],
        false => {
            let items = names.into_iter().map(|name| format!("  {name}"));
            [format!("\n{title}:")].into_iter().chain(items).collect()
        }
    };
    let accounts = target.service_accounts().into_iter().collect();
    [
        section(
            "Secrets that the machine could read, whose contents you should replace",
            exposure.secrets.clone(),
        ),
        section(
            "ServiceAccounts whose tokens it held, and so could read what they may read",
            accounts,
        ),
    ]
    .concat()
}

fn token_lines(deleted: &[String], ends_server_joins: bool) -> Vec<String> {
    let mut lines = vec![
        "\nJoin tokens that it may hold, now refused; `sampan token create` makes a new one:"
            .to_owned(),
        "  the permanent token in server/node-token".to_owned(),
    ];
    lines.extend(deleted.iter().map(|id| format!("  token {id}")));
    if ends_server_joins {
        let line = "  the server token. No server can join or rejoin until you change the password in server/token on every server and restart them";
        lines.push(line.to_owned());
    }
    lines
}

fn server_advice(name: &str, is_member: bool) -> String {
    let remove = is_member.then(|| {
        format!("`sampan member remove {name}`: it is still a member, and receives all data")
    });
    let rest = [
        "`sampan certificate rotate-ca`: until then it can issue itself any certificate or ServiceAccount token",
        "`sampan secrets-encrypt rotate-keys`",
        "replace the contents of ALL Secrets: its disk has the datastore and the encryption keys",
    ];
    let steps = remove
        .into_iter()
        .chain(rest.map(str::to_owned))
        .enumerate();
    let steps: Vec<String> = steps
        .map(|(index, step)| format!("  {}. {step}", index + 1))
        .collect();
    format!(
        "\n{name} was a SERVER and has the keys of the CAs, so this alone does not lock it out. Do these now:\n{}",
        steps.join("\n")
    )
}

/// The lines for `sampan status` on a server.
pub(crate) async fn status(client: &Client, settings: &Settings) -> Vec<String> {
    let trust = match NodeTrust::read(client).await {
        Ok(trust) => trust,
        Err(error) => return vec![format!("identity: unknown: {error}")],
    };
    let token = std::fs::read_to_string(settings.server_dir().join("node-token"));
    let token = token.ok().and_then(|text| JoinToken::parse(&text).ok());
    status_lines(&trust, token.map(|token| token.password).as_deref())
}

fn status_lines(trust: &NodeTrust, password: Option<&str>) -> Vec<String> {
    let mut lines = Vec::new();
    if password.is_some_and(|password| trust.tokens.contains(&token_digest(password))) {
        lines.push(
            "identity: server/node-token is revoked; join agents with `sampan token create`"
                .to_owned(),
        );
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_names_a_revoked_token() {
        let mut trust = NodeTrust::default();
        assert_eq!(status_lines(&trust, Some("t")), [""; 0]);
        trust.tokens.insert(token_digest("t"));
        assert!(status_lines(&trust, Some("t"))[0].contains("node-token is revoked"));
    }
}
