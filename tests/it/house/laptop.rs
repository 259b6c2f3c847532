//! The owner's laptop: a client on the LAN that trusts the home CA.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::support::attempt;
use crate::support::netns::Namespace;
use crate::support::power::address_on;
use crate::support::process::ADMIN_TOKEN;

/// The pool address of the names under `home.test`.
pub(super) const INGRESS_HOST: u8 = 200;
/// The pool address of the names under `gateway.test`.
pub(super) const GATEWAY_HOST: u8 = 201;
/// Its allow-list does not have the laptop.
pub(super) const GUARDED: &str = "admin.home.test";

#[derive(Clone)]
pub(super) struct Laptop {
    pub(super) namespace: String,
    pub(super) home_ca: PathBuf,
    pub(super) ingress: String,
    gateway: String,
}

impl Laptop {
    pub(super) fn new(switch: &Namespace, home_ca: PathBuf) -> Self {
        Self {
            namespace: switch.path(),
            home_ca,
            ingress: address_on(switch, INGRESS_HOST),
            gateway: address_on(switch, GATEWAY_HOST),
        }
    }

    /// Requests `HOST/PATH` over HTTPS, at the host's pool address.
    pub(super) fn get(&self, url: &str) -> Result<String, String> {
        match url.contains(".gateway.test") {
            true => self.get_at(&self.gateway, url),
            false => self.get_at(&self.ingress, url),
        }
    }

    pub(super) fn get_at(&self, address: &str, url: &str) -> Result<String, String> {
        let mut curl = self.curl();
        curl.arg("--cacert").arg(&self.home_ca);
        attempt(curl.args([
            "--connect-to",
            &format!("::{address}:"),
            &format!("https://{url}"),
        ]))
    }

    /// Reads from the core API's namespace `default`. The server is not verified, because events replace its CA.
    pub(super) fn read_api(&self, server: &str, path: &str) -> Result<Value, String> {
        let url = format!("{server}/api/v1/namespaces/default/{path}");
        let text = attempt(
            self.curl()
                .args(["-k", "--oauth2-bearer", ADMIN_TOKEN, &url]),
        )?;
        Ok(serde_json::from_str(&text).unwrap())
    }

    fn curl(&self) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.namespace))
            .args("curl -fsS --noproxy * --connect-timeout 3 -m 10".split(' '));
        command
    }
}
