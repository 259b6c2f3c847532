//! `sampan dashboard`: serves the read-only page until it is interrupted. Its subcommands publish the page on the LAN.

mod published;
mod qr;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Context as _;
use clap::{Arg, ArgMatches, Command};
use sampan_net::Server;
use sampan_util::Shutdown;
use tokio::net::TcpListener;

use crate::cluster_access::{self, Access, NAMESPACE};
use crate::print;

const LISTEN: &str = "listen";
const DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8480);

pub(crate) fn cli() -> Command {
    let listen = Arg::new(LISTEN)
        .long(LISTEN)
        .value_name("ADDRESS")
        .value_parser(parse_address)
        .help(format!(
            "IP:PORT, IP or PORT to serve plain HTTP on [default: {DEFAULT}]"
        ));
    Command::new("dashboard")
        .about("Serve a read-only web page about the cluster")
.long_about("Serve a read-only page with problems, apps, nodes, volumes, certificates, events and logs, behind a one-time link. The subcommands publish it on the LAN instead, for paired devices")
        .arg(listen)
        .args(cluster_access::arguments())
        .args_conflicts_with_subcommands(true)
        .subcommands(published::subcommands())
}

fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let text = match text.strip_prefix(':').filter(|port| !port.contains(':')) {
        Some(port) => format!("0.0.0.0:{port}"),
        None => text.replace("localhost", "127.0.0.1"),
    };
    let with_ip = |ip| SocketAddr::new(ip, DEFAULT.port());
    let with_port = |port| SocketAddr::new(DEFAULT.ip(), port);
    text.parse()
        .or_else(|_| text.parse().map(with_ip))
        .or_else(|_| text.parse().map(with_port))
        .map_err(|_| format!("expected IP:PORT, IP or PORT, such as {DEFAULT}"))
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    if matches.subcommand().is_some() {
        return published::run(matches);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(serve(matches))
}

async fn serve(matches: &ArgMatches) -> anyhow::Result<()> {
    let access = Access::of(matches)?;
    let address = matches.get_one(LISTEN).copied().unwrap_or(DEFAULT);
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address}; choose another with --listen"))?;
    let mut address = listener.local_addr()?;
    if !address.ip().is_loopback() {
        print::warn(
            "sampan: warning: this is plain HTTP: whoever can read this network's traffic sees the page and its cookie",
        );
    }
    if address.ip().is_unspecified() {
        print::warn("sampan: on another device, put this machine's address into the link");
        address.set_ip(DEFAULT.ip());
    }
    let announce =
        move |path: &str| print::say(format_args!("One-time link: http://{address}{path}"));
    let namespace = matches
        .get_one::<String>(NAMESPACE)
        .map_or("", String::as_str);
    let router =
        sampan_dashboard::local::router(access.source, namespace, address.port(), announce)?;
    Server::new(Arc::new(router), None)
        .serve(listener, Shutdown::new())
        .await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_address_leaves_loopback() {
        for (given, expected) in [
            ("9000", Some("127.0.0.1:9000")),
            ("localhost:9000", Some("127.0.0.1:9000")),
            ("::1", Some("[::1]:8480")),
            (":9000", Some("0.0.0.0:9000")),
            ("192.0.2.1", Some("192.0.2.1:8480")),
            ("", None),
            ("70000", None),
            ("pi:80", None),
        ] {
            let parsed = parse_address(given).ok().map(|one| one.to_string());
            assert_eq!(parsed.as_deref(), expected, "{given}");
        }
    }
}
