//! The owner's laptop: a client on the LAN that trusts the home CA, and keeps using the apps during every event.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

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
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Laptop {
    namespace: String,
    home_ca: PathBuf,
    ingress: String,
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

#[derive(Default, Clone)]
pub(super) struct TrafficRecord {
    /// The numbers of the commits that the database has acknowledged.
    pub(super) commits: BTreeSet<u64>,
    /// How often the guarded route let the laptop in.
    pub(super) breaches: u32,
}

/// Commits to the database and requests the guarded route, until it is dropped.
pub(super) struct Traffic {
    record: Arc<Mutex<TrafficRecord>>,
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Traffic {
    pub(super) fn start(laptop: Laptop) -> Self {
        let record = Arc::<Mutex<TrafficRecord>>::default();
        let (shared, (stop, stopped)) = (Arc::clone(&record), mpsc::channel());
        let thread = std::thread::spawn(move || {
            let mut number = 0;
            while stopped.recv_timeout(TRAFFIC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                number += 1;
                let response = laptop.get(&format!("db.home.test/cgi-bin/commit?{number}"));
                if response.as_deref() == Ok("committed\n") {
                    shared.lock().unwrap().commits.insert(number);
                }
                if laptop.get(GUARDED).is_ok() {
                    shared.lock().unwrap().breaches += 1;
                }
            }
        });
        Self {
            record,
            running: Some((stop, thread)),
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, TrafficRecord> {
        self.record.lock().unwrap()
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ended = thread.join();
        }
    }
}
