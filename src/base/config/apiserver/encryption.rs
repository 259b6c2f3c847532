//! Arguments for encryption at rest.

use std::path::PathBuf;

use super::{ApiServerArgument, file};
use crate::values::boolean;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Encryption {
    /// An `EncryptionConfiguration`; without it Secrets are encrypted with the built-in keys.
    pub configuration_file: Option<PathBuf>,
    pub reload: bool,
}

pub(super) const ARGUMENTS: &[ApiServerArgument] = &[
    ApiServerArgument {
        name: "encryption-provider-config",
        value: "FILE",
        default: None,
        meaning: "`EncryptionConfiguration` file; for resources it does not list, Secrets are encrypted with the built-in keys and others are not encrypted",
        apply: |a, v| {
            a.encryption.configuration_file = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "encryption-provider-config-automatic-reload",
        value: "BOOL",
        default: Some("false"),
        meaning: "Reload the encryption configuration when it changes",
        apply: |a, v| {
            a.encryption.reload = boolean(v)?;
            Ok(())
        },
    },
];
