//! What admission plugins are told.

use std::path::PathBuf;

use super::{Row, file};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admission {
    /// An `AdmissionConfiguration`.
    pub configuration_file: Option<PathBuf>,
}

pub(super) const ROWS: &[Row] = &[Row {
    name: "admission-control-config-file",
    value: "FILE",
    default: None,
    meaning: "`AdmissionConfiguration` file: defaults and exemptions of `PodSecurity`, limited resources of `ResourceQuota`",
    apply: |a, v| {
        a.admission.configuration_file = file(v)?;
        Ok(())
    },
}];
