//! The settings and the devices, in one Secret that every server watches.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use ring::digest::{SHA256, digest};
use sampan_client::Client;
use sampan_pki::join::random_password;
use sampan_types::keys;
use serde::{Deserialize, Serialize};

use super::{Error, NAME, NAMESPACE};

pub(super) const MAX_DEVICES: usize = 32;
const FORMAT: u32 = 1;
const KEY: &str = "state.json";
const MAX_ATTEMPTS: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Publication {
    format: u32,
    pub host: String,
    pub allow: Vec<IpNet>,
    /// PEM. A connection to the API port with this client certificate is the ingress's.
    pub(super) ingress_certificate: String,
    pub devices: Vec<Device>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub name: String,
    /// Of the link's token, and once that is used, of the cookie. Both are random, so they need no salt.
    sha256: String,
    pub state: DeviceState,
}

/// Times are in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DeviceState {
    Invited { expires: i64 },
    Paired { since: i64 },
}

fn hash(secret: &str) -> String {
    STANDARD.encode(digest(&SHA256, secret.as_bytes()))
}

impl Device {
    fn is_paired(&self) -> bool {
        matches!(self.state, DeviceState::Paired { .. })
    }

    fn is_invited(&self, now: i64) -> bool {
        matches!(self.state, DeviceState::Invited { expires } if now < expires)
    }
}

impl Publication {
    pub(super) fn new(host: String, allow: Vec<IpNet>, ingress_certificate: String) -> Self {
        Self {
            format: FORMAT,
            host,
            allow,
            ingress_certificate,
            devices: Vec::new(),
        }
    }

    /// Returns the link, which replaces an unused one for the same name. Browsers send its token to no server by themselves.
    pub fn invite(&mut self, name: &str, now: i64, expires: i64) -> Result<String, Error> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if !(1..=40).contains(&name.len()) || !name.chars().all(is_allowed) {
            return Err(Error::DeviceName);
        }

        let is_named = |one: &Device| one.name.eq_ignore_ascii_case(name);
        self.devices
            .retain(|one| one.is_paired() || (one.is_invited(now) && !is_named(one)));
        if self.devices.iter().any(is_named) {
            return Err(Error::Paired(name.to_owned()));
        }
        if self.devices.len() >= MAX_DEVICES {
            return Err(Error::TooManyDevices);
        }

        let token = random_password()?;
        self.devices.push(Device {
            name: name.to_owned(),
            sha256: hash(&token),
            state: DeviceState::Invited { expires },
        });
        Ok(format!("https://{}/pair#{token}", self.host))
    }

    /// Uses up the token of a link, and returns the device's secret.
    pub(super) fn redeem(&mut self, token: &str, now: i64) -> Result<String, Error> {
        let sha256 = hash(token);
        let mut devices = self.devices.iter_mut();
        let device = devices.find(|one| one.is_invited(now) && one.sha256 == sha256);
        let device = device.ok_or(Error::InvalidToken)?;

        let secret = random_password()?;
        device.sha256 = hash(&secret);
        device.state = DeviceState::Paired { since: now };
        Ok(secret)
    }

    pub(super) fn is_paired(&self, secret: &str) -> bool {
        let sha256 = hash(secret);
        let mut devices = self.devices.iter();
        devices.any(|one| one.is_paired() && one.sha256 == sha256)
    }

    pub fn revoke(&mut self, name: &str) -> Result<(), Error> {
        let mut devices = self.devices.iter();
        let index = devices.position(|one| one.name.eq_ignore_ascii_case(name));
        let index = index.ok_or_else(|| Error::UnknownDevice(name.to_owned()))?;
        self.devices.remove(index);
        Ok(())
    }

    pub(super) fn of(secret: &Secret) -> Result<Self, Error> {
        let bytes = secret.data.as_ref().and_then(|data| data.get(KEY));
        let parsed = serde_json::from_slice::<Self>(bytes.map_or(&[][..], |bytes| &bytes.0));
        match parsed.map_err(|error| Error::Format(error.to_string()))? {
            state if state.format == FORMAT => Ok(state),
            state => Err(Error::Format(format!(
                "a newer Sampan wrote it, in format {}",
                state.format
            ))),
        }
    }

    pub(super) fn stored_in(&self, mut secret: Secret) -> Secret {
        let bytes = ByteString(serde_json::to_vec(self).unwrap_or_default());
        secret.metadata.namespace = Some(NAMESPACE.to_owned());
        secret.metadata.name = Some(NAME.to_owned());
        secret.type_ = Some(keys::DASHBOARD_SECRET_TYPE.to_owned());
        secret.data = Some([(KEY.to_owned(), bytes)].into());
        secret
    }
}

async fn secret(client: &Client) -> Result<Secret, Error> {
    let secret = client.get_opt(Some(NAMESPACE), NAME).await?;
    secret.ok_or(Error::NotEnabled)
}

pub async fn read(client: &Client) -> Result<Publication, Error> {
    Publication::of(&secret(client).await?)
}

/// Compare-and-set, so that a link works once even if two servers get it at the same time. An error writes nothing.
pub async fn update<T>(
    client: &Client,
    change: impl Fn(&mut Publication) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut attempts = 1;
    loop {
        let secret = secret(client).await?;
        let mut state = Publication::of(&secret)?;
        let result = change(&mut state)?;
        match client.update(&state.stored_in(secret)).await {
            Ok(_) => return Ok(result),
            Err(error) if error.is_conflict() && attempts < MAX_ATTEMPTS => attempts += 1,
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn empty() -> Publication {
        Publication::new("sampan.local".to_owned(), Vec::new(), String::new())
    }

    fn invite(state: &mut Publication, name: &str) -> String {
        let link = state.invite(name, 0, 600).unwrap();
        let token = link.strip_prefix("https://sampan.local/pair#");
        token.unwrap().to_owned()
    }

    #[test]
    fn a_link_pairs_one_device_until_it_expires() {
        let mut state = empty();
        let (replaced, token) = (invite(&mut state, "phone"), invite(&mut state, "phone"));
        assert!(!state.is_paired(&token));
        for (token, now) in [("", 0), (replaced.as_str(), 0), (token.as_str(), 600)] {
            assert!(matches!(state.redeem(token, now), Err(Error::InvalidToken)));
        }

        let secret = state.redeem(&token, 599).unwrap();
        assert!(state.is_paired(&secret) && !state.is_paired(&token));
        assert!(state.redeem(&token, 599).is_err() && state.redeem(&secret, 599).is_err());
        let stored = serde_json::to_string(&state).unwrap();
        assert!(!stored.contains(&secret) && !stored.contains(&token));
    }

    #[test]
    fn revoking_one_device_leaves_the_others() {
        let mut state = empty();
        let [phone, tablet] = ["phone", "tablet"].map(|name| {
            let token = invite(&mut state, name);
            state.redeem(&token, 0).unwrap()
        });
        assert!(matches!(state.invite("Phone", 0, 1), Err(Error::Paired(_))));
        state.revoke("Phone").unwrap();
        assert!(!state.is_paired(&phone) && state.is_paired(&tablet));
        assert!(state.revoke("phone").is_err());
    }

    #[test]
    fn names_and_the_number_of_devices_are_limited() {
        let mut state = empty();
        for name in ["", "a b", "a\n", "\x1b[2J", &"a".repeat(41)] {
            assert!(matches!(state.invite(name, 0, 1), Err(Error::DeviceName)));
        }
        for index in 0..MAX_DEVICES {
            invite(&mut state, &index.to_string());
        }
        let one_more = state.invite("more", 599, 1200);
        assert!(matches!(one_more, Err(Error::TooManyDevices)));
        state.invite("more", 600, 1200).unwrap();
        assert_eq!(state.devices.len(), 1, "expired links make room");
    }

    #[test]
    fn format_1_opens_and_a_newer_one_is_refused() {
        const STORED: &str = r#"{"format":1,"host":"sampan.local","allow":["192.168.1.0/24"],"ingressCertificate":"",
            "devices":[{"name":"phone","sha256":"ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=","state":{"paired":{"since":5}}},
            {"name":"tablet","sha256":"47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=","state":{"invited":{"expires":9}}}]}"#;
        let open = |text: &str| {
            Publication::of(&Secret {
                data: Some([(KEY.to_owned(), ByteString(text.into()))].into()),
                ..Secret::default()
            })
        };
        let mut state = open(STORED).unwrap();
        assert!(state.is_paired("abc") && state.redeem("", 8).is_ok());
        assert!(open(&STORED.replace(":1,", ":2,")).is_err() && open("").is_err());
    }
}
