//! Checks that span crates, and need neither root nor the test tools.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod api_tables;
mod expiry;
mod http_framing;
mod json_paths;
mod keys;
mod layers;
mod licences;
mod manual;
mod older_releases;
mod released_types;
mod remote_install;
mod sentences;
mod small_types;
mod support;
