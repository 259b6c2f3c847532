//! Parses and validates an `AuthenticationConfiguration`: JWT issuers and anonymous access. Pure.

use sampan_api::field::{ErrorList, Path};
use serde::Deserialize;

use super::authenticator::Anonymous;
use super::jwt::configuration::{self as jwt, JwtAuthenticator};
use crate::configuration;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Configuration {
    pub jwt: Vec<JwtAuthenticator>,
    /// `None`: the command-line flags decide.
    pub anonymous: Option<AnonymousConfiguration>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AnonymousConfiguration {
    pub enabled: bool,
    pub conditions: Vec<AnonymousCondition>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AnonymousCondition {
    pub path: String,
}

impl Configuration {
    /// Parses and validates the file. `own` lists the service account issuers, which no JWT authenticator may claim.
    pub fn parse(text: &str, own: &[String]) -> Result<Self, String> {
        let versions = [
            "apiserver.config.k8s.io/v1",
            "apiserver.config.k8s.io/v1beta1",
        ];
        let found: Self = configuration::strict(text, "AuthenticationConfiguration", &versions)?;
        found.checked(own)
    }

    pub fn checked(self, own: &[String]) -> Result<Self, String> {
        let mut errors = jwt::check(&self.jwt, own);
        if let Some(anonymous) = &self.anonymous {
            anonymous.check(&mut errors);
        }
        if errors.is_empty() {
            return Ok(self);
        }
        Err(errors.aggregate())
    }
}

impl AnonymousConfiguration {
    fn check(&self, errors: &mut ErrorList) {
        if !self.enabled && !self.conditions.is_empty() {
            let root = Path::new("anonymous");
            let paths: Vec<&str> = self.conditions.iter().map(|one| &*one.path).collect();
            let why = "enabled should be set to true when conditions are defined";
            errors.invalid(&root.child("conditions"), paths.join(", "), why);
        }
    }

    pub fn policy(&self) -> Anonymous {
        match (self.enabled, self.conditions.as_slice()) {
            (false, _) => Anonymous::Nowhere,
            (true, []) => Anonymous::Anywhere,
            (true, some) => Anonymous::At(some.iter().map(|one| one.path.clone()).collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(rest: &str) -> Result<Configuration, String> {
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration";
        Configuration::parse(&format!("{head}\n{rest}"), &[])
    }

    #[test]
    fn strangers_are_let_in_where_it_says() {
        let meaning = |rest: &str| read(rest).unwrap().anonymous.map(|one| one.policy());
        assert_eq!(meaning(""), None);
        assert_eq!(
            meaning("anonymous: {enabled: false}"),
            Some(Anonymous::Nowhere)
        );
        assert_eq!(
            meaning("anonymous: {enabled: true}"),
            Some(Anonymous::Anywhere)
        );
        assert_eq!(
            meaning("anonymous: {enabled: true, conditions: [{path: /livez}]}"),
            Some(Anonymous::At(vec!["/livez".to_owned()]))
        );
    }

    #[test]
    fn all_that_is_wrong_is_told() {
        let refused = read("jwt: [{}]\nanonymous: {conditions: [{path: /livez}]}").unwrap_err();
        for part in [
            "jwt[0].issuer.url: Required value",
            "jwt[0].issuer.audiences: Required value: at least one jwt[0].issuer.audiences is required",
            "anonymous.conditions: Invalid value: \"/livez\": enabled should be set to true",
        ] {
            assert!(refused.contains(part), "{refused}");
        }
        assert!(read("jwts: []").unwrap_err().contains("unknown field"));
    }
}
