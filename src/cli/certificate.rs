//! `sampan certificate`: this machine's certificates and the ingress's, and when they expire.

mod adopt;
mod hosts;
mod rotate;
mod token_secrets;

use std::path::Path;
use std::time::SystemTime;

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command};
use jiff::Timestamp;
use sampan_config::Settings;
use sampan_pki::CertificateInfo;
use sampan_pki::certificate::certificates_from_pem;
use sampan_pki::rotation::{Phase, Rotation};
use serde_json::json;

use crate::action::actions;
use crate::format;
use crate::options::local_command;
use crate::{connection, print};

const YES: &str = "yes";

actions! {
    enum Action {
        Check = "check",
        HomeCa = "home-ca",
        Adopt = adopt::NAME,
        RotateCa = rotate::NAME,
        RotateHomeCa = "rotate-home-ca",
    }
}

pub(crate) fn cli() -> Command {
    let check = format::with_json(local_command(Action::Check.name(), connection::SERVER_OPTIONS)).about(
        "List the certificates of this machine and of the ingress's hosts; fail if one is not valid or cannot be issued",
    );
    let home_ca = local_command(Action::HomeCa.name(), connection::SERVER_OPTIONS).about(
        "Print the CA that signs for private names such as web.local, and how to install it",
    );
    let rotate_home_ca = local_command(Action::RotateHomeCa.name(), connection::SERVER_OPTIONS)
        .about("Replace the home CA and its certificates, and print the new CA for your devices")
        .arg(
            Arg::new(YES)
                .long(YES)
                .short('y')
                .action(ArgAction::SetTrue)
                .help("Do not ask for confirmation"),
        );
    Command::new("certificate")
        .about("Check certificates, print the home CA, or rotate the CAs")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(check)
        .subcommand(home_ca)
        .subcommand(adopt::cli())
        .subcommand(rotate::cli())
        .subcommand(rotate_home_ca)
}

pub(crate) fn unfinished_rotation(settings: &Settings) -> anyhow::Result<Option<String>> {
    let record = Rotation::load(&settings.server_dir().join("tls"))?;
    let stage = record
        .map(|record| record.stage)
        .filter(|stage| stage.phase != Phase::Done);
    Ok(stage.map(|stage| {
        format!("a CA rotation is unfinished ({stage}), so old credentials may still work; `sampan certificate rotate-ca` continues it")
    }))
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let (action, matches) = Action::of(matches)?;
    let settings = connection::settings(matches)?;
    match action {
        Action::Check => check(&settings, matches),
        Action::HomeCa => hosts::print_home_ca(&settings),
        Action::RotateHomeCa => hosts::rotate_home_ca(&settings, matches.get_flag(YES)),
        Action::Adopt => adopt::run(&settings, matches),
        Action::RotateCa => rotate::run(&settings, matches),
    }
}

fn check(settings: &Settings, matches: &ArgMatches) -> anyhow::Result<()> {
    let data_dir = &settings.data_dir;
    let mut rows = vec![["FILE", "SUBJECT", "EXPIRES", "", "STATUS"].map(str::to_owned)];
    let mut invalid = 0;
    let mut files = Vec::new();
    for name in certificate_files(data_dir)? {
        let certificates = read(&data_dir.join(&name)).unwrap_or_else(|error| {
            print::warn(format_args!("{name}: {}", sampan_util::chain(&*error)));
            invalid += 1;
            Vec::new()
        });
        for certificate in certificates {
            let now = SystemTime::now();
            invalid += usize::from(!certificate.is_valid(now));
            let expires = Timestamp::try_from(certificate.not_after).unwrap_or(Timestamp::MAX);
            files.push(json!({"file": name, "subject": certificate.common_name, "expires": expires, "status": status(&certificate, now)}));
            rows.push([
                name.clone(),
                certificate.common_name.clone(),
                expires.to_string(),
                crate::backup::relative(expires, Timestamp::now()),
                status(&certificate, now).to_owned(),
            ]);
        }
    }
    let mut lines = print::table(&rows);
    let hosts = hosts::fetch(settings)
        .inspect_err(|error| {
            print::warn(format_args!("the ingress's hosts are left out: {error:#}"))
        })
        .ok();
    let failing = hosts::describe(hosts.as_deref().unwrap_or_default(), &mut lines);
    format::show(matches, &json!({"files": files, "hosts": hosts}), &lines);
    if let Some(line) = unfinished_rotation(settings)? {
        print::warn(format_args!("sampan: warning: {line}"));
    }

    anyhow::ensure!(invalid == 0, "certificates that are not valid: {invalid}");
    anyhow::ensure!(
        failing == 0,
        "hosts whose certificate needs attention: {failing}"
    );
    Ok(())
}

/// Relative to the data directory.
fn certificate_files(data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for directory in ["server/tls", "agent/tls"] {
        let path = data_dir.join(directory);
        let entries = match std::fs::read_dir(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => {
                read.with_context(|| format!("cannot read {}; run this with sudo", path.display()))?
            }
        };
        let files = entries.flatten().map(|entry| entry.file_name());
        names.extend(files.map(|file| format!("{directory}/{}", file.display())));
    }
    names.retain(|name| name.ends_with(".crt"));
    names.sort();
    anyhow::ensure!(
        !names.is_empty(),
        "there are no certificates in {}: has sampan been started with this --data-dir?",
        data_dir.display()
    );
    Ok(names)
}

fn read(path: &Path) -> anyhow::Result<Vec<CertificateInfo>> {
    let chain = certificates_from_pem(&sampan_util::file::read_text(path)?)?;
    anyhow::ensure!(!chain.is_empty(), "it holds no certificate");
    let parsed = chain.iter().map(|der| CertificateInfo::from_der(der));
    Ok(parsed.collect::<Result<_, _>>()?)
}

fn status(certificate: &CertificateInfo, now: SystemTime) -> &'static str {
    match (certificate.is_valid(now), certificate.is_due(now)) {
        (false, _) if certificate.has_expired(now) => "expired",
        (false, _) => "not valid yet: check the clock",
        (true, true) if certificate.is_authority => {
            "expires soon: a CA is not renewed; see rotate-ca"
        }
        (true, true) => "due for renewal",
        (true, false) => "ok",
    }
}
