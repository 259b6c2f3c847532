//! The weekly message about newer images. No registry is asked unless the owner has turned it on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;
use sampan_client::{Client, Lister};
use sampan_diagnose::Layer;
use sampan_diagnose::problems::{Problem, Severity};
use sampan_updates::UpdatesError;
use sampan_updates::record::{self, CheckStatus, CheckedImage};
use tokio::time::sleep;

use crate::target::{self, NAMESPACE, SECRET};

/// The annotation of the targets' Secret that turns the message on.
pub const ANNOTATION: &str = "sampan.io/weekly-updates";
/// Begins the key of the message.
pub(crate) const KEY_PREFIX: &str = "updates/";
const INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);
const POLL: Duration = Duration::from_secs(3600);
/// A check in which every request fails is repeated this often before it is reported: the link may come back.
const MAX_RETRIES: u32 = 3;
const MAX_NAMES: usize = 10;

/// Checks all apps but those on metered links, and stores the result.
pub type UpdateChecker =
    Arc<dyn Fn() -> BoxFuture<'static, Result<Vec<CheckedImage>, UpdatesError>> + Send + Sync>;

/// Whether it is turned on, and has a target that takes messages.
fn is_enabled(secret: &Secret) -> bool {
    let annotations = secret.metadata.annotations.as_ref();
    let switch = annotations.and_then(|annotations| annotations.get(ANNOTATION));
    switch.is_some_and(|switch| switch == "true")
        && !target::recipients(&target::valid(secret)).is_empty()
}

/// A time far in the future is from a wrong clock, and must not end the messages.
fn is_due(last: Option<Timestamp>, now: Timestamp) -> bool {
    last.is_none_or(|last| now.duration_since(last).abs() >= INTERVAL)
}

/// Puts each week's message into `outbox`. It never returns.
pub(crate) async fn run(
    client: &Client,
    secrets: &Lister<Secret>,
    check: &UpdateChecker,
    outbox: &Mutex<Option<Problem>>,
) {
    let is_on = |secrets: &Lister<Secret>| {
        let secret = secrets.get(Some(NAMESPACE), SECRET);
        secret.is_some_and(|secret| is_enabled(&secret))
    };
    let mut retries = 0;
    loop {
        // The wait also ends at shutdown.
        secrets.wait_until(is_on).await;
        if is_on(secrets) {
            match check_if_due(client, check, &mut retries).await {
                Ok(message) => *outbox.lock() = message,
                Err(error) => tracing::warn!(%error, "the weekly check for updates failed"),
            }
        }
        sleep(POLL).await;
    }
}

async fn check_if_due(
    client: &Client,
    check: &UpdateChecker,
    retries: &mut u32,
) -> Result<Option<Problem>, UpdatesError> {
    if !is_due(
        record::load(client).await?.weekly_check_at,
        Timestamp::now(),
    ) {
        return Ok(None);
    }
    let results = check().await?;
    let is_outage = !results.iter().any(CheckedImage::is_checked)
        && results
            .iter()
            .any(|result| result.status == CheckStatus::Failed);
    if is_outage && *retries < MAX_RETRIES {
        *retries += 1;
        return Ok(None);
    }

    *retries = 0;
    let now = Timestamp::now();
    record::store(client, |record| record.weekly_check_at = Some(now)).await?;
    Ok(message(&results, now))
}

/// `None` if no update waits and no check has failed.
fn message(results: &[CheckedImage], now: Timestamp) -> Option<Problem> {
    let apps = |is_meant: fn(&CheckedImage) -> bool| {
        let meant = results.iter().filter(|result| is_meant(result));
        let titles = BTreeSet::from_iter(meant.map(|result| title(result, results)));
        let named = Vec::from_iter(titles.iter().map(String::as_str).take(MAX_NAMES)).join(", ");
        match titles.len() {
            0 => None,
            1..=MAX_NAMES => Some(named),
            count => Some(format!("{named} and {} more", count - MAX_NAMES)),
        }
    };
    let outdated = apps(CheckedImage::has_update);
    let failed = apps(|result| result.status == CheckStatus::Failed);
    let clauses = [
        outdated.map(|apps| format!("newer images for {apps}")),
        failed.map(|apps| format!("could not check {apps}")),
    ];
    let text = Vec::from_iter(clauses.into_iter().flatten()).join("; ");

    (!text.is_empty()).then(|| {
        let key = format!("{KEY_PREFIX}{}", now.strftime("%F"));
        let next = "sudo sampan app updates";
        Problem::new(key, Severity::Warning, Layer::Image, text, next)
    })
}

/// The name of a result's app, with its namespace if another one has an app of that name.
fn title(result: &CheckedImage, all: &[CheckedImage]) -> String {
    fn name(result: &CheckedImage) -> &str {
        result.app.rsplit('/').next().unwrap_or_default()
    }

    let is_namesake =
        |other: &CheckedImage| other.namespace != result.namespace && name(other) == name(result);
    if all.iter().any(is_namesake) {
        return format!("{} (namespace {})", name(result), result.namespace);
    }
    name(result).to_owned()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use sampan_updates::record::NewerImage;

    use super::*;

    #[test]
    fn it_is_off_without_the_switch_or_a_recipient() {
        for (switch, kind, expected) in [
            (Some("true"), "ntfy", true),
            (Some("false"), "ntfy", false),
            (None, "ntfy", false),
            (Some("true"), "heartbeat", false),
        ] {
            let url = ByteString(b"https://a.test/topic".to_vec());
            let mut secret = Secret {
                data: Some([(kind.to_owned(), url)].into()),
                ..Secret::default()
            };
            secret.metadata.annotations =
                switch.map(|switch| [(ANNOTATION.to_owned(), switch.to_owned())].into());
            assert_eq!(target::valid(&secret).len(), 1);
            assert_eq!(is_enabled(&secret), expected, "{switch:?} {kind}");
        }
    }

    #[test]
    fn it_is_due_after_a_week_and_after_a_wrong_clock() {
        let day = |number: i64| Timestamp::constant(number * 86_400, 0);
        assert!(is_due(None, day(100)));
        for (last, expected) in [
            (100, false),
            (94, false),
            (93, true),
            (101, false),
            (900, true),
        ] {
            assert_eq!(is_due(Some(day(last)), day(100)), expected, "{last}");
        }
    }

    #[test]
    fn only_updates_and_failures_make_a_message() {
        let now = Timestamp::UNIX_EPOCH;
        let result = |app: &str, status| CheckedImage {
            app: app.to_owned(),
            status,
            update: (status == CheckStatus::UpdateAvailable).then(|| NewerImage {
                digest: String::new(),
                id: String::new(),
                seen_at: now,
            }),
            ..CheckedImage::default()
        };
        let quiet = [
            CheckStatus::UpToDate,
            CheckStatus::Skipped,
            CheckStatus::Undone,
        ];
        let mut results = Vec::from(quiet.map(|status| result("quiet", status)));
        assert_eq!(message(&results, now), None);

        results.extend([
            result("notes", CheckStatus::UpdateAvailable),
            result("notes", CheckStatus::UpdateAvailable),
            result("Deployment/web", CheckStatus::UpdateAvailable),
            result("photos", CheckStatus::Failed),
        ]);
        assert_eq!(
            message(&results, now)
                .map(|message| message.cause)
                .as_deref(),
            Some("newer images for notes, web; could not check photos")
        );

        results.push(CheckedImage {
            namespace: "guest".to_owned(),
            ..result("quiet", CheckStatus::Failed)
        });
        let cause = message(&results, now).map(|message| message.cause);
        assert!(cause.is_some_and(|cause| cause.ends_with("photos, quiet (namespace guest)")));
    }
}
