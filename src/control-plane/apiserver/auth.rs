//! Authentication and authorization.
//!
//! [`authenticator`] turns credentials into a `UserInfo`; [`rbac`], [`node`] and [`union`] authorize it. The built-in
//! methods work from memory; [`jwt`] authenticates tokens of external issuers, and [`webhook`] calls external services.
//! [`bootstrap`] defines and reconciles the default roles.

pub mod authentication;
pub mod authenticator;
pub mod authorization;
pub mod authorizer;
pub mod bootstrap;
pub mod bootstrap_token;
pub mod expiry;
pub mod impersonation;
pub mod jwt;
pub mod legacy_token;
pub mod metrics;
pub mod node;
pub mod node_component;
pub mod notes;
pub mod rbac;
pub mod remote_nodes;
pub mod returning_nodes;
pub mod revocation;
pub mod service_account;
pub mod source;
pub mod token_file;
pub mod union;
pub mod webhook;

pub use authenticator::{Authenticator, FrontProxy};
pub use legacy_token::LegacyTokens;
pub use service_account::ServiceAccountTokens;
pub use source::{ChangeHandler, ObjectChange, ObjectSource};
pub use token_file::StaticTokens;
