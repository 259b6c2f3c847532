//! Encoders for nf_tables, conntrack, links and routes, and the socket that sends them.
//!
//! All encoding is pure ([`Writer`], [`nft::Batch`], the `encode_*` functions); all netlink I/O
//! goes through [`Socket`]. The crate has no Kubernetes concepts such as Services, Pods or Nodes.
//!
//! | module | purpose |
//! |---|---|
//! | [`message`] | netlink messages and attributes, written and read |
//! | [`socket`] | requests, dumps and batches |
//! | [`namespace`] | sockets and work in another network namespace |
//! | [`nft`] | tables, chains, sets, rules, and ruleset diffs |
//! | [`conntrack`] | tracked connections: list, delete |
//! | [`route`] | links, addresses, routes, neighbours |
//! | [`wireguard`] | keys and peers of a WireGuard link |
//! | [`echo`] | ICMP probes of a path and its MTU |
//! | [`monitor`] | notifications of other programs' changes |

pub mod conntrack;
pub mod echo;
pub mod error;
pub mod message;
pub mod monitor;
pub mod namespace;
pub mod nft;
pub mod route;
pub mod socket;
pub mod wireguard;

pub use error::Error;
pub use ipnet::IpNet;
pub use message::{Attributes, Message, Writer};
pub use monitor::{Group, Monitor};
pub use namespace::Namespace;
pub use socket::{Protocol, Socket};
