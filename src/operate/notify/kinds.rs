//! The kinds of targets, and the request that each service expects.

pub(crate) mod mail;

use serde_json::{Value, json};
use url::{Url, form_urlencoded};

use crate::http::Post;
use crate::ledger::{Notice, Outcome};
use crate::message::{Message, timestamp};
use crate::refusal;
use crate::target::{bearer_token, login, parameter};

/// Discord may block a client whose name has another format.
const DISCORD_USER_AGENT: &str = concat!("DiscordBot (sampan, ", env!("CARGO_PKG_VERSION"), ")");

pub struct Kind {
    pub name: &'static str,
    pub example: &'static str,
    /// The error continues "the URL …".
    pub(crate) check: fn(&Url) -> Result<(), &'static str>,
    /// Of the text, before it is escaped.
    pub(crate) max_bytes: usize,
    pub(crate) channel: Channel,
    /// The service bans a client that tries again after a 404.
    pub(crate) is_not_found_final: bool,
    /// Finds a refusal in a response whose status is a success.
    pub(crate) refusal: refusal::Detector,
}

#[derive(Clone, Copy)]
pub(crate) enum Channel {
    /// The function may change the URL's query.
    Post(fn(&mut Url, &Message) -> Post),
    Mail,
    /// A regular GET instead of messages.
    Ping,
}

pub static KINDS: &[Kind] = &[
    Kind {
        name: "ntfy",
        example: "https://ntfy.sh/TOPIC",
        check: check_ntfy,
        // From 4096 bytes on, ntfy makes an attachment of it.
        max_bytes: 4000,
        channel: Channel::Post(ntfy),
        is_not_found_final: false,
        refusal: refusal::never,
    },
    Kind {
        name: "webhook",
        example: "https://example.com/PATH",
        check: check_http,
        max_bytes: 30_000,
        channel: Channel::Post(webhook),
        is_not_found_final: false,
        refusal: refusal::healthchecks,
    },
    Kind {
        name: "slack",
        example: "https://hooks.slack.com/services/T000/B000/TOKEN",
        check: check_http,
        max_bytes: 4000,
        channel: Channel::Post(slack),
        is_not_found_final: false,
        refusal: refusal::slack,
    },
    Kind {
        name: "discord",
        example: "https://discord.com/api/webhooks/ID/TOKEN",
        check: check_http,
        // 2000 with the code fence.
        max_bytes: 1990,
        channel: Channel::Post(discord),
        is_not_found_final: true,
        refusal: refusal::never,
    },
    Kind {
        name: "telegram",
        example: "https://api.telegram.org/botTOKEN/sendMessage?chat_id=ID",
        check: check_telegram,
        max_bytes: 4096,
        channel: Channel::Post(telegram),
        is_not_found_final: false,
        refusal: refusal::telegram,
    },
    Kind {
        name: "gotify",
        example: "https://gotify.example.com/message?token=TOKEN",
        check: check_gotify,
        max_bytes: 4000,
        channel: Channel::Post(gotify),
        is_not_found_final: false,
        refusal: refusal::never,
    },
    Kind {
        name: "pushover",
        example: "https://api.pushover.net/1/messages.json?token=TOKEN&user=KEY",
        check: check_pushover,
        max_bytes: 1024,
        channel: Channel::Post(pushover),
        is_not_found_final: false,
        refusal: refusal::pushover,
    },
    Kind {
        name: "mail",
        example: "smtps://USER:PASSWORD@smtp.example.com?to=me@example.com",
        check: mail::check,
        max_bytes: 100_000,
        channel: Channel::Mail,
        is_not_found_final: false,
        refusal: refusal::never,
    },
    Kind {
        name: "heartbeat",
        example: "https://hc-ping.com/UUID",
        check: check_http,
        max_bytes: 0,
        channel: Channel::Ping,
        is_not_found_final: false,
        refusal: refusal::heartbeat,
    },
];

impl Kind {
    pub fn named(name: &str) -> Option<&'static Self> {
        KINDS.iter().find(|one| one.name.eq_ignore_ascii_case(name))
    }
}

fn check_http(url: &Url) -> Result<(), &'static str> {
    if !matches!(url.scheme(), "http" | "https") {
        return Err("must begin with https:// or http://");
    }
    if let Some(token) = bearer_token(url) {
        if !is_token(&token) {
            return Err("has a bearer token that is empty or not printable ASCII");
        }
        if login(url).is_some() {
            return Err("has both a login and a bearer token");
        }
    }
    match url.as_str().parse::<http::Uri>() {
        Ok(_) => Ok(()),
        Err(_) => Err("has a character that must be percent-encoded"),
    }
}

/// Whether it can be the value of a header.
fn is_token(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic())
}

fn check_ntfy(url: &Url) -> Result<(), &'static str> {
    check_http(url)?;
    match url.path().ends_with('/') {
        true => Err("has no topic at its end"),
        false => Ok(()),
    }
}

fn check_telegram(url: &Url) -> Result<(), &'static str> {
    check_http(url)?;
    if !url.path().to_lowercase().ends_with("/sendmessage") {
        return Err("must have the method sendMessage");
    }
    let chat = parameter(url, "chat_id").filter(|chat| !chat.is_empty());
    chat.map(drop).ok_or("has no chat_id")
}

fn check_gotify(url: &Url) -> Result<(), &'static str> {
    check_http(url)?;
    if !url.path().ends_with("/message") {
        return Err("must have a path that ends in /message");
    }
    let token = parameter(url, "token").filter(|token| is_token(token));
    token.map(drop).ok_or("has no token")
}

fn check_pushover(url: &Url) -> Result<(), &'static str> {
    check_http(url)?;
    for (name, flaw) in [("token", "has no token"), ("user", "has no user")] {
        parameter(url, name)
            .filter(|value| is_token(value))
            .ok_or(flaw)?;
    }
    Ok(())
}

fn ntfy(_: &mut Url, message: &Message) -> Post {
    let priority = if message.is_urgent() {
        "high"
    } else {
        "default"
    };
    let mut headers = vec![
        ("content-type", "text/plain; charset=utf-8".to_owned()),
        ("title", message.title.clone()),
        ("priority", priority.to_owned()),
    ];
    headers.extend(message.link.clone().map(|link| ("click", link)));
    Post {
        headers,
        body: message.text_with_link(),
    }
}

fn webhook(_: &mut Url, message: &Message) -> Post {
    let entry = |notice: &Notice| {
        let problem = &notice.problem;
        json!({
            "key": problem.key,
            "status": if notice.resolved_at.is_some() { "resolved" } else { "firing" },
            "outcome": notice.resolved_at.map(|_| notice.outcome.unwrap_or(Outcome::Works)),
            "severity": if problem.critical { "critical" } else { "warning" },
            "cause": problem.cause,
            "app": problem.app,
            "affects": problem.affects,
            "since": timestamp(problem.since).to_string(),
            "resolvedAt": notice.resolved_at.map(|end| timestamp(end).to_string()),
            "next": problem.next,
        })
    };
    let problems = Value::from_iter(message.notices.iter().map(entry));
    Post::json(&json!({
        "version": 1, "title": message.title, "message": message.text_with_link(), "problems": problems,
        "cluster": message.cluster, "dashboard": message.link,
    }))
}

/// Slack reads mentions and links between angle brackets even without `mrkdwn`.
fn slack(_: &mut Url, message: &Message) -> Post {
    let text = message.text_with_link().replace('&', "&amp;");
    let text = text.replace('<', "&lt;").replace('>', "&gt;");
    Post::json(
        &json!({"text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false}),
    )
}

/// Only a code block turns off Discord's Markdown, and nothing escapes a backtick in one.
fn discord(url: &mut Url, message: &Message) -> Post {
    // Otherwise Discord reports success before it has stored the message.
    url.query_pairs_mut().append_pair("wait", "true");
    let mut content = format!("```\n{}\n```", message.text.replace('`', "'"));
    if let Some(link) = &message.link {
        // The brackets turn off the preview.
        content += &format!("\n<{link}>");
    }
    Post::json(&json!({"content": content, "allowed_mentions": {"parse": []}}))
        .with_header("user-agent", DISCORD_USER_AGENT)
}

/// Outside of preformatted text, Telegram finds mentions, commands and links by itself.
fn telegram(url: &mut Url, message: &Message) -> Post {
    let length = message.text.encode_utf16().count();
    Post::json(&json!({
        "chat_id": parameter(url, "chat_id"),
        "text": message.text_with_link(),
        "link_preview_options": {"is_disabled": true},
        "entities": [{"type": "pre", "offset": 0, "length": length}],
    }))
}

/// The token moves to a header, which proxies do not log. From priority 8 on, the app shows a banner.
fn gotify(url: &mut Url, message: &Message) -> Post {
    let token = parameter(url, "token").unwrap_or_default();
    let mut others = Vec::from_iter(url.query_pairs().into_owned());
    others.retain(|(name, _)| name != "token");
    url.set_query(None);
    if !others.is_empty() {
        url.query_pairs_mut().extend_pairs(others);
    }

    let priority = if message.is_urgent() { 8 } else { 5 };
    let mut body =
        json!({"title": message.title, "message": message.text_with_link(), "priority": priority});
    if let Some(link) = &message.link {
        body["extras"] = json!({"client::notification": {"click": {"url": link}}});
    }
    Post::json(&body).with_header("x-gotify-key", token)
}

/// The query moves to the form, so that it can also set `device`, `sound` or `priority`.
fn pushover(url: &mut Url, message: &Message) -> Post {
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.extend_pairs(url.query_pairs());
    form.append_pair("title", &message.title);
    form.append_pair("message", &message.text);
    if message.is_urgent() && parameter(url, "priority").is_none() {
        form.append_pair("priority", "1");
    }
    if let Some(link) = &message.link {
        form.extend_pairs([("url", link.as_str()), ("url_title", "Dashboard")]);
    }

    url.set_query(None);
    Post {
        headers: vec![(
            "content-type",
            "application/x-www-form-urlencoded".to_owned(),
        )],
        body: form.finish(),
    }
}

#[cfg(test)]
mod tests;
