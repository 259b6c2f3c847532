//! Mail over SMTP. `smtps://` is TLS from the start, and `smtp://` insists on STARTTLS unless it has `tls=none`.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lettre::address::Envelope;
use lettre::transport::smtp::authentication::Credentials;
use lettre::{Address, SmtpTransport, Transport as _};
use sampan_util::task;
use url::Url;

use crate::SendError;
use crate::message::Message;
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
    let text = message.text.replace('\n', "\r\n");
    for line in text.as_bytes().chunks(LINE_BYTES) {
        mail.push_str("\r\n");
        BASE64_STANDARD.encode_string(line, &mut mail);
    }
    mail
}

fn transport(url: &Url) -> Result<SmtpTransport, lettre::transport::smtp::Error> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let mut builder = match url.scheme() {
        "smtps" => SmtpTransport::relay(host)?,
        _ if is_plain(url) => SmtpTransport::builder_dangerous(host),
        _ => SmtpTransport::starttls_relay(host)?,
    };
    if let Some(port) = url.port() {
        builder = builder.port(port);
    }
    if let Some((user, password)) = login(url) {
        builder = builder.credentials(Credentials::new(user, password));
    }
    Ok(builder.timeout(Some(STEP_TIMEOUT)).build())
}

pub(crate) async fn send(url: &Url, message: &Message) -> Result<(), SendError> {
    let (from, to) = addresses(url).map_err(SendError::unreachable)?;
    let (url, mail) = (url.clone(), render(&from, &to, message));
    let envelope = Envelope::new(Some(from), to).map_err(SendError::unreachable)?;
    let sending =
        task::spawn_blocking(move || transport(&url)?.send_raw(&envelope, mail.as_bytes()));
    let result = tokio::time::timeout(TIMEOUT, sending).await;
    match result.map_err(|_| SendError::Timeout)? {
        Ok(Ok(_)) => Ok(()),
        // The server's own words may quote the login.
        Ok(Err(error)) => Err(match error.status() {
            Some(code) => SendError::Smtp(code.into()),
            None => SendError::unreachable(error),
        }),
        Err(panic) => Err(SendError::unreachable(panic)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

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
