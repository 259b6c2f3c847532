//! `sampan member`: the servers of an HA cluster.

use anyhow::Context as _;
use clap::{Arg, ArgMatches, Command};
use sampan_client::HttpsTransport;
use sampan_cluster::ha::members::{MemberView, PATH};
use sampan_config::Settings;
use sampan_config::settings::RaftProfile;
use serde_json::json;

use crate::action::actions;
use crate::connection::{self, SERVER_OPTIONS};
use crate::format;
use crate::options::local_command;
use crate::print;
pub(crate) use sampan_maintenance::members::list;

const NAME: &str = "NAME";
const RUNS_ALONE: &str = "this server runs alone; --cluster-init makes it the first of several";
const WITNESS: &str = "witness";

actions! {
    enum Action {
        List = "list",
        Remove = "remove",
        JoinCommand = "join-command",
        Rejoin = "rejoin",
    }
}

pub(crate) fn cli() -> Command {
    let name = Arg::new(NAME)
        .required(true)
        .help("The server's name or ID, as `sampan member list` shows it");
    Command::new("member")
        .about("Manage the servers of a highly available cluster")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(
            format::with_json(local_command(Action::List.name(), SERVER_OPTIONS))
                .about("List the servers with their role, health and lag"),
        )
        .subcommand(
            local_command(Action::Remove.name(), SERVER_OPTIONS)
                .about("Remove a server from the cluster permanently")
                .arg(name),
        )
        .subcommand(
            local_command(Action::JoinCommand.name(), SERVER_OPTIONS)
                .about("Print the command that installs another server from this one; it contains the server token")
                .mut_arg(WITNESS, |argument| argument.hide(false).help_heading(None).long_help(None).help("Print the command that installs a witness instead")),
        )
        .subcommand(local_command(Action::Rejoin.name(), &["data-dir"]).about(
            "Move this stopped server's database aside, so that its next start joins as a new member",
        ))
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let (action, matches) = Action::of(matches)?;
    let mut settings = connection::settings(matches)?;
    match action {
        Action::List => connection::block_on(async {
            let members = list(&connection::member(&settings, "member")?).await?;
            anyhow::ensure!(!members.is_empty(), RUNS_ALONE);
            let mut lines = table(&members);
            lines.push(format!("\n{}", summary(&members)));
            format::show(matches, &json!(members), &lines);
            Ok(())
        }),
        Action::Remove => connection::block_on(async {
            let transport = connection::member(&settings, "member")?;
            let members = list(&transport).await?;
            anyhow::ensure!(!members.is_empty(), RUNS_ALONE);
            let name = matches.get_one::<String>(NAME).map_or("", String::as_str);
            remove(&transport, &members, name).await
        }),
        Action::JoinCommand => {
            // Here the option is about the other machine.
            let role = if std::mem::take(&mut settings.witness) {
                "server --witness"
            } else {
                "server"
            };
            connection::block_on(join_command(&settings, role))
        }
        Action::Rejoin => {
            let aside = sampan_daemon::prepare_rejoin(&settings)?;
            print::say(format_args!(
                "moved the database to {}. At its next start this server joins through --server or the servers that it knew",
                aside.display()
            ));
            Ok(())
        }
    }
}

async fn join_command(settings: &Settings, role: &str) -> anyhow::Result<()> {
    let transport = connection::admin(settings, "member")?;
    let members = list(&transport).await?;
    anyhow::ensure!(!members.is_empty(), RUNS_ALONE);
    anyhow::ensure!(
        members.iter().all(|member| !member.etcd),
        "this cluster is stored in etcd, and needs no witness. Install another server with this one's --datastore-* options and \
         the content of <data-dir>/server/token as its --token"
    );
    let server = crate::token::advertised_url(&transport).await?;
    let pin = sampan_pki::server::serving_key_pin(&settings.server_dir().join("tls"))?;
    let token = std::fs::read_to_string(settings.server_dir().join("token"))?;
    let password = sampan_pki::JoinToken::parse(&token)?.password;
    let role = match settings.raft_profile {
        RaftProfile::Fast => role.to_owned(),
        profile => format!("{role} --raft-profile={}", profile.name()),
    };
    print::say(sampan_cluster::release::join_command(
        &server, &pin, &password, &role,
    ));
    Ok(())
}

async fn remove(
    transport: &HttpsTransport,
    members: &[MemberView],
    name: &str,
) -> anyhow::Result<()> {
    let member = members
        .iter()
        .find(|one| one.name.eq_ignore_ascii_case(name) || one.id == name);
    let member = member
        .with_context(|| format!("the cluster has no server {name:?}; see `sampan member list`"))?;
    let path = format!("{PATH}/{}", member.id);
    transport
        .raw(
            "DELETE".parse()?,
            &path,
            "application/json",
            Vec::new().into(),
        )
        .await?;
    if member.witness {
        print::say(format_args!("removed {}", member.name));
        return Ok(());
    }
    print::say(format_args!(
        "removed {0}. If its Node is to go too: kubectl delete node {0}",
        member.name
    ));
    Ok(())
}

fn role(member: &MemberView) -> &'static str {
    match (member.witness, member.leader, member.voter) {
        (false, true, _) => "leader",
        (false, false, true) => "follower",
        (false, false, false) => "learner",
        (true, true, _) => "witness,leader",
        (true, false, true) => "witness",
        (true, false, false) => "witness,learner",
    }
}

fn health(member: &MemberView) -> &'static str {
    match (member.responsive, member.lag) {
        (None, _) => "unknown",
        (Some(false), _) => "down",
        (Some(true), _) if member.disk_fault => "disk-fault",
        (Some(true), None) => "joining",
        (Some(true), Some(_)) => "up",
    }
}

fn table(members: &[MemberView]) -> Vec<String> {
    let row = |one: &MemberView| {
        let lag = one
            .lag
            .map_or_else(|| "-".to_owned(), |lag| lag.to_string());
        [
            &*one.name,
            &one.address,
            role(one),
            health(one),
            &lag,
            &one.id,
        ]
        .map(str::to_owned)
    };
    let head = ["NAME", "ADDRESS", "ROLE", "HEALTH", "LAG", "ID"].map(str::to_owned);
    let rows: Vec<[String; 6]> = std::iter::once(head)
        .chain(members.iter().map(row))
        .collect();
    print::table(&rows)
}

/// What the next failure would mean.
fn summary(members: &[MemberView]) -> String {
    let voters = members.iter().filter(|one| one.voter);
    let (all, up) = (
        voters.clone().count(),
        voters.filter(|one| one.responsive == Some(true)).count(),
    );
    if members.iter().any(|one| one.etcd) {
        return match members.iter().all(|one| one.responsive.is_none()) {
            true => "this server cannot use its external etcd".to_owned(),
            false => format!("{up} of {all} servers up on external etcd; one is enough"),
        };
    }
    let quorum = all / 2 + 1;
    if !members.iter().any(|one| one.leader) {
        return format!("no leader: {quorum} of the {all} voters must be up and reach each other");
    }
    match up.saturating_sub(quorum) {
        0 if all < 3 => format!(
            "{up} of {all} voters up; it takes three servers, or two and a witness, to survive the loss of any one"
        ),
        0 => format!("{up} of {all} voters up; one more failure stops the API"),
        spare => format!("{up} of {all} voters up; {spare} more may fail"),
    }
}

/// The lines for `sampan status`.
pub(crate) fn status(members: &[MemberView]) -> Vec<String> {
    let line = |one: &MemberView| {
        let lag = one
            .lag
            .map(|lag| format!(", lag {lag}"))
            .unwrap_or_default();
        format!("member {}: {}, {}{lag}", one.name, role(one), health(one))
    };
    let summary = (!members.is_empty()).then(|| format!("cluster: {}", summary(members)));
    summary
        .into_iter()
        .chain(members.iter().map(line))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_says_what_the_next_failure_means() {
        let member = |name: &str, leader, responsive| MemberView {
            name: name.to_owned(),
            voter: true,
            leader,
            responsive,
            lag: responsive.map(|up| if up { 0 } else { 17 }),
            ..MemberView::default()
        };
        let degraded = [
            member("a", true, Some(true)),
            member("b", false, Some(true)),
            member("c", false, Some(false)),
        ];
        assert_eq!(
            status(&degraded),
            [
                "cluster: 2 of 3 voters up; one more failure stops the API",
                "member a: leader, up, lag 0",
                "member b: follower, up, lag 0",
                "member c: follower, down, lag 17",
            ]
        );
        let cut_off = ["a", "b", "c"].map(|name| member(name, false, None));
        assert_eq!(
            summary(&cut_off),
            "no leader: 2 of the 3 voters must be up and reach each other"
        );
        assert!(status(&[]).is_empty());
    }
}
