//! Mail over SMTP. `smtps://` is TLS from the start, and `smtp://` insists on STARTTLS unless it has `tls=none`.

use std::error::Error as _;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lettre::Address;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{Certificate, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::{Error as SmtpError, SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT};
use sampan_util::task;
use tokio::net::TcpStream;
use url::Url;

use crate::SendError;
use crate::message::Message;
use crate::route::Route;
use crate::target::{login, parameter};

/// Of each step of the dialogue.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(45);
/// These make a line of 76 characters in Base64.
const LINE_BYTES: usize = 57;

/// The sender and the recipients.
fn addresses(url: &Url) -> Result<(Address, Vec<Address>), &'static str> {
    const INVALID: &str = "has a mail address that is not valid";
    // A query reads a plus sign as a space.
    let parse = |text: &str| match text.is_ascii() && !text.contains(char::is_control) {
        true => text
            .replace(' ', "+")
            .parse::<Address>()
            .map_err(|_| INVALID),
        false => Err(INVALID),
    };
    let mut to = Vec::new();
    for (_, list) in url.query_pairs().filter(|(key, _)| key == "to") {
        for address in list.split(',') {
            to.push(parse(address)?);
        }
    }
    let first = to.first().ok_or("has no to=")?.clone();
    let from = match parameter(url, "from") {
        Some(from) => parse(&from)?,
        None => login(url)
            .and_then(|(user, _)| parse(&user).ok())
            .unwrap_or(first),
    };
    Ok((from, to))
}

fn is_plain(url: &Url) -> bool {
    parameter(url, "tls").is_some()
}

pub(super) fn check(url: &Url) -> Result<(), &'static str> {
    if !matches!(url.scheme(), "smtp" | "smtps") {
        return Err("must begin with smtps:// or smtp://");
    }
    if url.fragment().is_some() {
        return Err("has a #, which must be written as %23");
    }
    for (key, value) in url.query_pairs() {
        match (&*key, &*value) {
            ("to" | "from", _) => {}
            ("tls", "none") if url.scheme() == "smtp" => {}
            _ => return Err("has a parameter other than to, from and, with smtp://, tls=none"),
        }
    }
    if is_plain(url) && login(url).is_some() {
        return Err("would send a password unencrypted");
    }
    addresses(url).map(drop)
}

fn render(from: &Address, to: &[Address], message: &Message) -> String {
    let to = Vec::from_iter(to.iter().map(Address::to_string)).join(",\r\n ");
    let date = jiff::Zoned::now().strftime("%a, %d %b %Y %H:%M:%S %z");
    let id = format!("{:032x}@{}", rand::random::<u128>(), from.domain());
    let mut mail = format!(
        "From: Sampan <{from}>\r\nTo: {to}\r\nSubject: {}\r\nDate: {date}\r\nMessage-ID: <{id}>\r\n\
         Auto-Submitted: auto-generated\r\nMIME-Version: 1.0\r\n\
         Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: base64\r\n",
        message.title
    );
    let text = message.text_with_link().replace('\n', "\r\n");
    for line in text.as_bytes().chunks(LINE_BYTES) {
        mail.push_str("\r\n");
        BASE64_STANDARD.encode_string(line, &mut mail);
    }
    mail
}

fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

fn server_addresses(url: &Url, route: &Route) -> io::Result<Vec<SocketAddr>> {
    let port = url.port().unwrap_or(match url.scheme() {
        "smtps" => SUBMISSIONS_PORT,
        _ if is_plain(url) => SMTP_PORT,
        _ => SUBMISSION_PORT,
    });
    if route.hosts.is_empty() {
        return Ok((host(url), port).to_socket_addrs()?.collect());
    }
    let mut addresses = Vec::new();
    for host in &route.hosts {
        addresses.extend((host.as_str(), port).to_socket_addrs()?);
    }
    Ok(addresses)
}

/// Narrows the route to the address that accepts first, if the server has both IPv6 and IPv4. lettre opens its own
/// connection and tries one address after another, so a dead family would use up the time.
async fn race_families(url: &Url, mut route: Route) -> Result<Route, SendError> {
    let lookup = (url.clone(), route.clone());
    let servers = task::spawn_blocking(move || server_addresses(&lookup.0, &lookup.1)).await;
    let servers = servers.map_err(SendError::unreachable)?;
    let servers = servers.map_err(SendError::unreachable)?;
    if servers.iter().any(SocketAddr::is_ipv4) && servers.iter().any(SocketAddr::is_ipv6) {
        let accepts = |server: SocketAddr| async move {
            TcpStream::connect(server).await.map(|_| server.ip())
        };
        let first = sampan_net::dial::race(servers, accepts).await;
        route.hosts = vec![first.map_err(SendError::unreachable)?.to_string()];
    }
    Ok(route)
}

/// Our address on the way to `server`. RFC 5321 asks for it in `EHLO` of a machine without a public name, and relays
/// refuse a client that claims to be `127.0.0.1`.
fn client_id(server: &SocketAddr) -> Option<ClientId> {
    let any = match server {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    // This chooses a route, and sends nothing.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(server).ok()?;
    Some(match socket.local_addr().ok()?.ip() {
        IpAddr::V4(address) => ClientId::Ipv4(address),
        IpAddr::V6(address) => ClientId::Ipv6(address),
    })
}

fn tls_parameters(url: &Url, route: &Route) -> Result<TlsParameters, SmtpError> {
    let mut builder = TlsParameters::builder(host(url).to_owned());
    if let Some(home_ca) = &route.home_ca {
        builder = builder.add_root_certificate(Certificate::from_pem(home_ca.as_bytes())?);
    }
    builder.build()
}

fn io_kind(error: &SmtpError) -> Option<io::ErrorKind> {
    Some(error.source()?.downcast_ref::<io::Error>()?.kind())
}

fn reply_text(error: &SmtpError) -> String {
    error.source().map(ToString::to_string).unwrap_or_default()
}

impl From<SmtpError> for SendError {
    fn from(error: SmtpError) -> Self {
        match error.status() {
            Some(code) => Self::Smtp {
                code: code.into(),
                text: reply_text(&error),
            },
            // This is how a socket's read timeout ends.
            None if io_kind(&error) == Some(io::ErrorKind::WouldBlock) => Self::Timeout,
            None => Self::unreachable(error),
        }
    }
}

/// Names the usual reason of a failure before the greeting: the scheme does not fit the port.
fn greeting_error(url: &Url, error: SmtpError) -> SendError {
    match (url.scheme(), io_kind(&error)) {
        ("smtp", Some(io::ErrorKind::WouldBlock)) => SendError::unreachable(
            "the server sent no greeting; if this port expects TLS from the start, as 465 does, use smtps://",
        ),
        ("smtps", _) if reply_text(&error).contains("corrupt message") => SendError::unreachable(
            "this port does not begin with TLS; if it offers STARTTLS, as 587 does, use smtp://",
        ),
        _ => error.into(),
    }
}

/// Returns a connection that is encrypted and logged in, as far as the URL asks for that.
fn connect(url: &Url, route: &Route, timeout: Duration) -> Result<SmtpConnection, SendError> {
    let servers = server_addresses(url, route).map_err(SendError::unreachable)?;
    let client = servers.iter().find_map(client_id).unwrap_or_default();
    let tls = (!is_plain(url)).then(|| tls_parameters(url, route));
    let tls = tls.transpose()?;

    let from_start = tls.as_ref().filter(|_| url.scheme() == "smtps");
    let connection =
        SmtpConnection::connect(&servers[..], Some(timeout), &client, from_start, None);
    let mut connection = connection.map_err(|error| greeting_error(url, error))?;
    if let Some(tls) = tls.as_ref().filter(|_| url.scheme() == "smtp") {
        connection.starttls(tls, &client)?;
    }
    if let Some((user, password)) = login(url) {
        connection.auth(DEFAULT_MECHANISMS, &Credentials::new(user, password))?;
    }
    Ok(connection)
}

/// Sends to the recipients that the server accepts, each with its position. It then reports the first that the server
/// has refused for good, or else for now.
fn submit(
    connection: &mut SmtpConnection,
    from: Address,
    to: &[(usize, Address)],
    mail: &str,
) -> Result<(), SendError> {
    connection.command(Mail::new(Some(from), Vec::new()))?;
    let mut refusals = Vec::new();
    for (position, address) in to {
        let reply = connection.command(Rcpt::new(address.clone(), Vec::new()));
        match reply.map_err(SendError::from) {
            Ok(_) => {}
            Err(SendError::Smtp { code, text }) if refusals.len() + 1 < to.len() => {
                refusals.push((*position, code, text));
            }
            Err(error) => return Err(error),
        }
    }

    connection.command(Data)?;
    connection.message(mail.as_bytes())?;
    let temporary = refusals.iter().filter(|(_, code, _)| *code < 500);
    let deferred = temporary.map(|(position, ..)| *position).collect();
    match refusals.into_iter().min_by_key(|(_, code, _)| *code < 500) {
        Some((position, code, text)) => Err(SendError::Recipient {
            position,
            code,
            text,
            deferred,
        }),
        None => Ok(()),
    }
}

pub(crate) async fn send(url: &Url, route: Route, message: &Message) -> Result<(), SendError> {
    let (from, to) = addresses(url).map_err(SendError::unreachable)?;
    let mail = render(&from, &to, message);
    let mut to = Vec::from_iter((1..).zip(to));
    to.retain(|(position, _)| {
        message.recipients.is_empty() || message.recipients.contains(position)
    });
    let route = tokio::time::timeout(STEP_TIMEOUT, race_families(url, route)).await;
    let route = route.map_err(|_| SendError::Timeout)??;
    let url = url.clone();
    let sending = task::spawn_blocking(move || {
        let mut connection = connect(&url, &route, STEP_TIMEOUT)?;
        let result = submit(&mut connection, from, &to, &mail);
        // It says QUIT first.
        connection.abort();
        result
    });
    let result = tokio::time::timeout(TIMEOUT, sending).await;
    let result = result.map_err(|_| SendError::Timeout)?;
    result.map_err(SendError::unreachable)?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_scheme_that_does_not_fit_the_port_is_named() {
        for (scheme, greeting, advice) in [
            ("smtp", "", "use smtps://"),
            ("smtps", "220 mail.test ESMTP\r\n", "use smtp://"),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("{scheme}://{}", listener.local_addr().unwrap());
            std::thread::spawn(move || {
                let mut stream = listener.accept().unwrap().0;
                stream.write_all(greeting.as_bytes()).unwrap();
                let _closed = stream.read_to_end(&mut Vec::new());
            });
            let timeout = Duration::from_millis(if greeting.is_empty() { 100 } else { 60_000 });
            let result = connect(&url.parse().unwrap(), &Route::default(), timeout);
            let error = result.err().unwrap().to_string();
            assert!(error.ends_with(advice), "{error}");
        }
    }

    #[tokio::test]
    async fn of_two_families_the_one_that_accepts_is_used() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("smtp://mail.test:{}", listener.local_addr().unwrap().port());
        let route = Route {
            hosts: vec!["::1".to_owned(), "127.0.0.1".to_owned()],
            home_ca: None,
        };
        let raced = race_families(&url.parse().unwrap(), route).await;
        assert_eq!(raced.unwrap().hosts, ["127.0.0.1"]);
    }

    #[test]
    fn the_sender_is_the_given_one_or_the_login_or_the_first_recipient() {
        for (url, expected) in [
            (
                "smtps://me%40a.test:p@a.test?to=x@b.test&from=f@a.test",
                "f@a.test",
            ),
            ("smtps://me@a.test:p@a.test?to=x@b.test", "me@a.test"),
            ("smtps://me:p@a.test?to=x+pi@b.test,y@b.test", "x+pi@b.test"),
        ] {
            let (from, _) = addresses(&url.parse().unwrap()).unwrap();
            assert_eq!(from.to_string(), expected);
        }
    }
}
