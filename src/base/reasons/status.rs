//! What `sampan status` and `sampan check` print, as far as the installer acts on it. During an upgrade or a rollback, the
//! installer reads the output of another release.

use crate::Template;
use crate::api_server::health_checks;

/// Begins the lines about the API server, once it responds.
pub const SERVER_LINE: &str = "server: ";
/// Begins the line about each registered node.
pub const NODE_LINE: &str = "node ";
/// Begins the list of the cluster's problems, which follows the findings about this machine.
pub const PROBLEMS_LINE: &str = "problems: ";

/// A file that the service writes at its first start is missing.
pub const NOT_INSTALLED: Template<1> =
    Template::new("cannot read {}. Run `sudo sampan install` first, or give the right --data-dir");

/// A joining node waits for an administrator.
pub const AWAITS_APPROVAL: Template<2> = Template::new(
    "waiting for approval of the certificate signing request {}: on the server, run `kubectl certificate approve {}`",
);
/// A joining node has been approved.
pub const AWAITS_SIGNATURE: Template<1> =
    Template::new("waiting for the server to sign the approved certificate signing request {}");

/// Whether the error is one that every start goes through: first the certificates are missing, then `/readyz` fails.
pub fn is_starting(error: &str) -> bool {
    NOT_INSTALLED.is_in(error) || health_checks(error).any(|(_, failure)| failure.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_file_of_the_first_start_means_starting() {
        let released =
            "cannot read /d/a.crt. Run `sudo sampan install` first, or give the right --data-dir";
        assert_eq!(NOT_INSTALLED.format([&"/d/a.crt"]), released);
        assert!(is_starting(&format!(
            "{released}: No such file or directory (os error 2)"
        )));
        assert!(!is_starting(
            "cannot read /etc/sampan/token: No such file or directory (os error 2)"
        ));
    }
}
