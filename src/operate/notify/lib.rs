//! Sends the cluster's problems to its owner.
//!
//! The [`controller`] polls the list of problems on the leader. The [`ledger`] decides what to announce and holds the
//! outbox, and [`state`] stores it in the cluster. `delivery` takes the outbox to each [`target`], as a `message` in the
//! format of one of the [`kinds`]. Without a leader, [`quorum`] reports that instead. [`metric`] counts the problems.
//! [`cluster`] reads the names that a message has, and `route` finds a target that runs in the cluster.
//! [`weekly`] adds the message about newer images.

pub mod cluster;
pub mod controller;
mod delivery;
mod error;
pub mod excerpt;
mod http;
mod http_check;
pub mod kinds;
pub mod ledger;
mod message;
pub mod metric;
pub mod quorum;
mod refusal;
mod returns;
mod route;
pub mod state;
pub mod target;
pub mod weekly;

use std::time::Duration;

pub use error::SendError;

/// The interval between two checks for problems, and between two messages to one target.
const POLL: Duration = Duration::from_secs(10);

/// In seconds since 1970.
fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}
