//! The authentication webhook, which receives a TokenReview and returns the token's user.

use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use sampan_api::UserInfo;
use serde_json::{Value, json};

use super::ReviewClient;
use super::cache::{CAPACITY, ResponseCache, hash};
use crate::auth::authenticator::{ExternalIdentity, TokenAuthenticator};
use crate::auth::metrics::METRICS;

const TIMEOUT: Duration = Duration::from_secs(30);

pub struct TokenWebhook {
    client: ReviewClient,
    /// The version of `authentication.k8s.io`.
    version: String,
    keep: Duration,
    answers: ResponseCache<Option<ExternalIdentity>>,
}

impl TokenWebhook {
    pub fn new(asked: ReviewClient, version: &str, keep: Duration) -> Self {
        Self {
            client: asked,
            version: version.to_owned(),
            keep,
            answers: ResponseCache::new(CAPACITY),
        }
    }

    async fn find(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<Option<ExternalIdentity>, String> {
        let mut parts = vec![token.as_bytes()];
        parts.extend(audiences.iter().map(String::as_bytes));
        let question = hash(&parts);
        if let Some(answer) = self.answers.get(&question) {
            METRICS.token_cache_hit();
            return Ok(answer);
        }
        let mut spec = json!({"token": token});
        if !audiences.is_empty() {
            spec["audiences"] = json!(audiences);
        }
        let review = json!({"kind": "TokenReview", "apiVersion": format!("authentication.k8s.io/{}", self.version),
            "metadata": {}, "spec": spec, "status": {"user": {}}});
        let answer = self.client.review(&review, TIMEOUT).await;
        METRICS.token_cache_miss(answer.is_ok());
        let answer = answer.map_err(|why| format!("webhook: {why}"))?;
        let found = read(&answer["status"], audiences)?;
        self.answers.insert(question, found.clone(), self.keep);
        Ok(found)
    }
}

fn read(status: &Value, audiences: &[String]) -> Result<Option<ExternalIdentity>, String> {
    if status["authenticated"] != true {
        return match status["error"].as_str().unwrap_or_default() {
            "" => Ok(None),
            why => Err(why.to_owned()),
        };
    }
    let user: UserInfo = serde_json::from_value(status["user"].clone())
        .map_err(|error| format!("webhook: invalid user in the response: {error}"))?;
    let said = status["audiences"].as_array().filter(|all| !all.is_empty());
    let said = said.map(|all| {
        let all = all.iter().filter_map(Value::as_str).map(str::to_owned);
        all.filter(|one| audiences.is_empty() || audiences.contains(one))
            .collect::<Vec<_>>()
    });
    if said.as_ref().is_some_and(Vec::is_empty) {
        return Ok(None);
    }
    let groups: Vec<&str> = user.groups.iter().map(String::as_str).collect();
    Ok(Some(ExternalIdentity {
        user: UserInfo {
            groups: UserInfo::authenticated("", &groups).groups,
            ..user
        },
        audiences: said,
    }))
}

impl TokenAuthenticator for TokenWebhook {
    fn authenticate<'a>(
        &'a self,
        token: &'a str,
        audiences: &'a [String],
        _: SystemTime,
    ) -> BoxFuture<'a, Result<Option<ExternalIdentity>, String>> {
        Box::pin(self.find(token, audiences))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn answers_are_understood() {
        let ask = |status: Value, audiences: &[&str]| {
            let audiences: Vec<String> = audiences.iter().map(|&one| one.to_owned()).collect();
            read(&status, &audiences)
        };
        let user = json!({"authenticated": true, "user": {"username": "a", "groups": ["g"]}});
        let found = ask(user.clone(), &[]).unwrap().unwrap();
        assert_eq!(found.user.groups, ["g", "system:authenticated"]);
        assert_eq!(found.audiences, None);
        let mut aware = user;
        aware["audiences"] = json!(["x", "y"]);
        let found = ask(aware.clone(), &["y", "z"]).unwrap().unwrap();
        assert_eq!(found.audiences, Some(vec!["y".to_owned()]));
        assert_eq!(ask(aware, &["z"]).unwrap(), None);
        assert_eq!(ask(json!({}), &[]).unwrap(), None);
        assert!(ask(json!({"error": "no"}), &[]).is_err());
    }
}
