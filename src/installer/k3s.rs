//! Variables of k3s's installer. Ignoring them would be harmful: with `K3S_URL`, a second cluster would be founded.

use sampan_config::OPTIONS;

use crate::Refusal;
use crate::environment::Variables;

/// Variables whose counterpart is not simply `SAMPAN_` in place of `K3S_`.
const COUNTERPARTS: &[(&str, &str)] = &[
    ("K3S_URL", "SAMPAN_URL"),
    ("K3S_CONFIG_FILE", "SAMPAN_CONFIG"),
    ("K3S_KUBECONFIG_MODE", "SAMPAN_WRITE_KUBECONFIG_MODE"),
    ("K3S_KUBECONFIG_OUTPUT", "SAMPAN_WRITE_KUBECONFIG"),
    ("INSTALL_K3S_BIN_DIR", "SAMPAN_BIN_DIR"),
    ("INSTALL_K3S_SKIP_DOWNLOAD", "SAMPAN_BINARY"),
    ("INSTALL_K3S_SKIP_START", "SAMPAN_SKIP_START"),
    (
        "INSTALL_K3S_EXEC",
        "arguments, as in `sh -s - server --OPTION`,",
    ),
];

pub(crate) fn refuse_variables(environment: &Variables) -> Result<(), Refusal> {
    let advice: Vec<String> = environment
        .keys()
        .filter(|name| name.starts_with("K3S_") || name.starts_with("INSTALL_K3S_"))
        .map(|name| match counterpart(name) {
            Some(ours) => format!("use {ours} instead of {name}"),
            None => format!("unset {name}, which has no SAMPAN_* counterpart"),
        })
        .collect();
    match advice.is_empty() {
        true => Ok(()),
        false => Err(Refusal::K3sVariables(advice)),
    }
}

fn counterpart(name: &str) -> Option<String> {
    if let Some((_, ours)) = COUNTERPARTS.iter().find(|(theirs, _)| *theirs == name) {
        return Some((*ours).to_owned());
    }
    let ours = format!("SAMPAN_{}", name.strip_prefix("K3S_")?);
    let exists = OPTIONS.iter().any(|row| row.environment() == ours);
    exists.then_some(ours)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::environment::variables;

    #[test]
    fn each_variable_gets_its_counterpart_and_no_value_is_shown() {
        let set = variables("K3S_URL=u K3S_TOKEN=secret INSTALL_K3S_CHANNEL=c HOME=/root");
        assert_eq!(
            refuse_variables(&set).unwrap_err().to_string(),
            "variables of k3s are set, which Sampan does not read: \
             unset INSTALL_K3S_CHANNEL, which has no SAMPAN_* counterpart; \
             use SAMPAN_TOKEN instead of K3S_TOKEN; use SAMPAN_URL instead of K3S_URL"
        );
        assert_eq!(refuse_variables(&variables("HOME=/root")), Ok(()));
    }
}
