//! Records the day of the build. `SOURCE_DATE_EPOCH` overrides it, for a reproducible executable.

use std::time::SystemTime;

const DAY: u64 = 86_400;

fn main() {
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs();
    let given = std::env::var("SOURCE_DATE_EPOCH")
        .ok()
        .and_then(|text| text.parse().ok());
    // A day earlier, in case this machine shows local time as UTC.
    let seconds = (given.unwrap_or(now) / DAY).saturating_sub(1) * DAY;
    println!("cargo::rustc-env=BUILD_EPOCH_SECONDS={seconds}");
    println!("cargo::rerun-if-env-changed=SOURCE_DATE_EPOCH");
    println!("cargo::rerun-if-changed=build.rs");
}
