//! The owner's laptop: a client on the LAN that trusts the home CA.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::support::attempt;
use crate::support::clock::Clock;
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
    /// The library that gives curl the date of the house.
    clock: PathBuf,
    dashboard_cookie: String,
}

impl Laptop {
    pub(super) fn new(switch: &Namespace, home_ca: PathBuf, clock: &Clock) -> Self {
        Self {
            namespace: switch.path(),
            home_ca,
            ingress: address_on(switch, INGRESS_HOST),
            gateway: address_on(switch, GATEWAY_HOST),
            clock: clock.library(),
            dashboard_cookie: String::new(),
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
        self.request(address, url, &[])
    }

    /// Redeems a link of `sampan dashboard pair`.
    pub(super) fn pair(&mut self, link: &str) -> Result<(), String> {
        let header = format!(
            "X-Sampan-Token: {}",
            link.rsplit_once('#').unwrap().1.trim()
        );
        let response = self.request(
            &self.ingress,
            "sampan.local/pair",
            &["-iXPOST", "-H", &header],
        )?;
        let cookie = response
            .split([' ', ';'])
            .find(|word| word.starts_with("__Host-"));
        self.dashboard_cookie = cookie.expect(&response).to_owned();
        Ok(())
    }

    pub(super) fn read_dashboard(&self, path: &str) -> Result<String, String> {
        let url = format!("sampan.local/{path}");
        self.request(&self.ingress, &url, &["-b", &self.dashboard_cookie])
    }

    fn request(&self, address: &str, url: &str, options: &[&str]) -> Result<String, String> {
        let mut curl = self.curl();
        curl.args(options).arg("--cacert").arg(&self.home_ca);
        attempt(curl.args([
            "--connect-to",
            &format!("::{address}:"),
            &format!("https://{url}"),
        ]))
    }

    /// Reads from the API. The server is not verified, because events replace its CA.
    pub(super) fn read_api(&self, server: &str, path: &str) -> Result<Value, String> {
        let url = format!("{server}{path}");
        let text = attempt(
            self.curl()
                .args(["-k", "--oauth2-bearer", ADMIN_TOKEN, &url]),
        )?;
        Ok(serde_json::from_str(&text).unwrap())
    }

    fn curl(&self) -> Command {
        let mut command = Command::new("nsenter");
        command
            .env("LD_PRELOAD", &self.clock)
            .arg(format!("--net={}", self.namespace))
            .args("curl -fsS --noproxy * --connect-timeout 3 -m 10".split(' '));
        command
    }
}
