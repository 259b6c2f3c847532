//! Maps a token's claims to a user. Pure.

use sampan_api::UserInfo;
use sampan_api::cel::Value as Found;
use serde_json::{Value, json};

use super::configuration::{JwtAuthenticator, Mapping};
use super::expression::{ClaimExpression, ExpressionInput};

/// The compiled claim mappings and validation rules.
#[derive(Debug)]
pub struct Rules {
    username: Source,
    groups: Source,
    uid: Source,
    extra: Vec<(String, ClaimExpression)>,
    required: Vec<(String, String)>,
    claims: Vec<(ClaimExpression, String)>,
    user: Vec<(ClaimExpression, String)>,
}

#[derive(Debug)]
enum Source {
    Nothing,
    Claim { name: String, prefix: String },
    Expression(ClaimExpression),
}

impl Source {
    fn new(mapping: &Mapping) -> Result<Self, String> {
        if !mapping.expression.is_empty() {
            let compiled =
                ClaimExpression::new(&mapping.expression, ExpressionInput::Claims, false)?;
            return Ok(Self::Expression(compiled));
        }
        Ok(match mapping.claim.as_str() {
            "" => Self::Nothing,
            name => Self::Claim {
                name: name.to_owned(),
                prefix: mapping.prefix.clone().unwrap_or_default(),
            },
        })
    }
}

impl Rules {
    /// `configuration` must have been validated.
    pub fn new(configuration: &JwtAuthenticator) -> Result<Self, String> {
        let mappings = &configuration.claim_mappings;
        let mut required = Vec::new();
        let mut claims = Vec::new();
        for rule in &configuration.claim_validation_rules {
            if rule.claim.is_empty() {
                let compiled =
                    ClaimExpression::new(&rule.expression, ExpressionInput::Claims, true)?;
                claims.push((compiled, failure_message(&rule.expression, &rule.message)));
            } else {
                required.push((rule.claim.clone(), rule.required_value.clone()));
            }
        }
        let user = configuration.user_validation_rules.iter().map(|rule| {
            let compiled = ClaimExpression::new(&rule.expression, ExpressionInput::User, true)?;
            Ok((compiled, failure_message(&rule.expression, &rule.message)))
        });
        let extra = mappings.extra.iter().map(|one| {
            let compiled =
                ClaimExpression::new(&one.value_expression, ExpressionInput::Claims, false)?;
            Ok((one.key.clone(), compiled))
        });
        Ok(Self {
            username: Source::new(&mappings.username)?,
            groups: Source::new(&mappings.groups)?,
            uid: Source::new(&mappings.uid)?,
            extra: extra.collect::<Result<_, String>>()?,
            required,
            claims,
            user: user.collect::<Result<_, String>>()?,
        })
    }

    pub fn user(&self, claims: &Value) -> Result<UserInfo, String> {
        let seen = Found::of(claims);
        let mut user = UserInfo {
            username: self.username(claims, &seen)?,
            groups: self.groups(claims, &seen)?,
            uid: self.uid(claims, &seen)?,
            ..UserInfo::default()
        };
        if let Some(id) = claims["jti"].as_str() {
            let key = "authentication.kubernetes.io/credential-id";
            user.extra.insert(key.to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, expression) in &self.extra {
            let wrong = |why| format!("oidc: error evaluating extra claim expression: {why}");
            let values = texts(&expression.run(&seen).map_err(wrong)?).map_err(wrong)?;
            if !values.is_empty() {
                user.extra.insert(key.clone(), values);
            }
        }
        self.check(claims, &seen, &user)?;
        user.groups.push("system:authenticated".to_owned());
        Ok(user)
    }

    fn username(&self, claims: &Value, seen: &Found) -> Result<String, String> {
        match &self.username {
            Source::Expression(expression) => {
                let wrong =
                    |why| format!("oidc: error evaluating username claim expression: {why}");
                let name = text(&expression.run(seen).map_err(wrong)?);
                let name = name.ok_or_else(|| {
                    wrong("username claim expression must return a string".to_owned())
                })?;
                if name.is_empty() {
                    return Err("oidc: empty username via CEL expression is not allowed".to_owned());
                }
                Ok(name)
            }
            Source::Claim { name, prefix } => {
                let value = claim_text(claims, name)
                    .map_err(|why| format!("oidc: parse username claims {name:?}: {why}"))?;
                let unverified =
                    !matches!(&claims["email_verified"], Value::Null | Value::Bool(true));
                if name == "email" && unverified {
                    return Err("oidc: email not verified".to_owned());
                }
                Ok(format!("{prefix}{value}"))
            }
            Source::Nothing => Err("oidc: no username claim is configured".to_owned()),
        }
    }

    fn groups(&self, claims: &Value, seen: &Found) -> Result<Vec<String>, String> {
        match &self.groups {
            Source::Nothing => Ok(Vec::new()),
            Source::Claim { name, prefix } => {
                let found = match &claims[name] {
                    Value::Null => return Ok(Vec::new()),
                    Value::Array(all) => all.iter().map(Value::as_str).collect(),
                    one => one.as_str().map(|one| vec![one]),
                };
                let found = found.ok_or_else(|| {
                    format!("oidc: parse groups claim {name:?}: not a string or a list of strings")
                })?;
                Ok(found.iter().map(|one| format!("{prefix}{one}")).collect())
            }
            Source::Expression(expression) => {
                let wrong = |why| format!("oidc: error evaluating group claim expression: {why}");
                texts(&expression.run(seen).map_err(wrong)?).map_err(wrong)
            }
        }
    }

    fn uid(&self, claims: &Value, seen: &Found) -> Result<String, String> {
        match &self.uid {
            Source::Nothing => Ok(String::new()),
            Source::Claim { name, .. } => claim_text(claims, name)
                .map_err(|why| format!("oidc: parse uid claim {name:?}: {why}")),
            Source::Expression(expression) => {
                let wrong = |why| format!("oidc: error evaluating uid claim expression: {why}");
                text(&expression.run(seen).map_err(wrong)?)
                    .ok_or_else(|| wrong("uid claim expression must return a string".to_owned()))
            }
        }
    }

    fn check(&self, claims: &Value, seen: &Found, user: &UserInfo) -> Result<(), String> {
        for (claim, wanted) in &self.required {
            if claims.get(claim).is_none() {
                return Err(format!(
                    "oidc: required claim {claim} not present in ID token"
                ));
            }
            let found = claim_text(claims, claim)
                .map_err(|why| format!("oidc: parse claim {claim}: {why}"))?;
            if found != *wanted {
                return Err(format!(
                    "oidc: required claim {claim} value does not match. Got = {found}, want = {wanted}"
                ));
            }
        }
        hold(&self.claims, seen)
            .map_err(|why| format!("oidc: error evaluating claim validation expression: {why}"))?;
        let shown = json!({"username": user.username, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        hold(&self.user, &Found::of(&shown))
            .map_err(|why| format!("oidc: error evaluating user info validation rule: {why}"))
    }
}

fn failure_message(expression: &str, message: &str) -> String {
    match message {
        "" => format!("validation expression '{expression}' failed"),
        message => format!("validation expression '{expression}' failed: {message}"),
    }
}

fn hold(rules: &[(ClaimExpression, String)], value: &Found) -> Result<(), String> {
    for (rule, message) in rules {
        if !matches!(rule.run(value)?, Found::Bool(true)) {
            return Err(message.clone());
        }
    }
    Ok(())
}

fn claim_text(claims: &Value, name: &str) -> Result<String, String> {
    match claims.get(name) {
        None => Err("claim not present".to_owned()),
        Some(value) => value
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| "not a string".to_owned()),
    }
}

fn text(value: &Found) -> Option<String> {
    match value {
        Found::Text(text) => Some(text.to_string()),
        _ => None,
    }
}

/// Converts a string or a list of strings, dropping empty ones.
fn texts(value: &Found) -> Result<Vec<String>, String> {
    let wrong = || "expression must return a string or a list of strings".to_owned();
    let found: Vec<String> = match value {
        Found::Null => Vec::new(),
        Found::List(all) => {
            let all: Option<Vec<String>> = all.iter().map(text).collect();
            all.ok_or_else(wrong)?
        }
        one => vec![text(one).ok_or_else(wrong)?],
    };
    Ok(found.into_iter().filter(|one| !one.is_empty()).collect())
}
