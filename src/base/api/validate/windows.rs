//! The Windows options of security contexts.

use serde_json::{Value, json};

use crate::field::{ErrorList, Path};
use crate::meta::{at, boolean, get, items};
use crate::names;

const CREDENTIALS_KIB: usize = 64;
const DOMAIN: usize = 256;
const USER: usize = 104;

pub(crate) fn options(options: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if let Some(name) = get(options, "gmsaCredentialSpecName").as_str() {
        let at = path.child("gmsaCredentialSpecName");
        errors.invalid_each(&at, name, names::dns1123_subdomain(name));
    }
    if let Some(spec) = get(options, "gmsaCredentialSpec").as_str() {
        let at = path.child("gmsaCredentialSpec");
        if spec.is_empty() {
            errors.invalid(&at, spec, "gmsaCredentialSpec cannot be an empty string");
        } else if spec.len() > CREDENTIALS_KIB * 1024 {
            let why = format!("gmsaCredentialSpec size must be under {CREDENTIALS_KIB} KiB");
            errors.invalid(&at, spec, why);
        }
    }
    if let Some(name) = get(options, "runAsUserName").as_str() {
        for why in user_name(name) {
            errors.invalid(&path.child("runAsUserName"), name, why);
        }
    }
}

/// `USER` or `DOMAIN\USER`.
fn user_name(name: &str) -> Vec<String> {
    let one = |why: &str| vec![format!("runAsUserName {why}")];
    if name.is_empty() {
        return one("cannot be an empty string");
    }
    if name.chars().any(|character| character.is_ascii_control()) {
        return one("cannot contain control characters");
    }
    let (domain, user) = match name.split_once('\\') {
        None => (None, name),
        Some((_, rest)) if rest.contains('\\') => {
            return one("cannot contain more than one backslash");
        }
        Some((domain, user)) => (Some(domain), user),
    };
    let mut faults = Vec::new();
    if let Some(domain) = domain {
        if domain.len() >= DOMAIN {
            faults.push(format!("Domain length must be under {DOMAIN} characters"));
        }
        if !is_netbios(domain) && !is_dns(domain) {
            faults.push("Domain doesn't match the NetBios nor the DNS format".to_owned());
        }
    }
    if user.is_empty() {
        faults.push("User cannot be empty".to_owned());
    } else if user.len() > USER {
        faults.push(format!(
            "User length must not be longer than {USER} characters"
        ));
    }
    if !user.is_empty() && user.chars().all(|character| ". ".contains(character)) {
        faults.push("User cannot contain only periods or spaces".to_owned());
    }
    if user.contains(|character| "\"/\\:;|=,+*?<>@[]".contains(character)) {
        faults.push("User cannot contain the following characters: \"/\\:;|=,+*?<>@[]".to_owned());
    }
    let whose = |fault: String| format!("runAsUserName's {fault}");
    faults.into_iter().map(whose).collect()
}

fn is_netbios(domain: &str) -> bool {
    let count = domain.chars().count();
    (1..=15).contains(&count)
        && !domain.starts_with('.')
        && !domain.contains(|character| "\\/:*?\"<>|".contains(character))
}

fn is_dns(domain: &str) -> bool {
    domain.split('.').all(|label| {
        let bytes = label.as_bytes();
        let good = |byte: &u8| byte.is_ascii_alphanumeric();
        (1..=63).contains(&bytes.len())
            && bytes.first().is_some_and(good)
            && bytes.last().is_some_and(good)
            && bytes.iter().all(|byte| good(byte) || *byte == b'-')
    })
}

fn host_process(context: &Value) -> Option<bool> {
    at(context, &["windowsOptions", "hostProcess"]).as_bool()
}

/// Either all containers are HostProcess containers, or none is.
pub(crate) fn host_processes(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let whole = host_process(get(spec, "securityContext"));
    let (mut all, mut hosts) = (0, 0);
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        let list_path = path.child(list);
        for (index, container) in items(spec, &[list]).iter().enumerate() {
            all += 1;
            let own = host_process(get(container, "securityContext"));
            if let (Some(whole), Some(own)) = (whole, own)
                && whole != own
            {
                let at = list_path.index(index);
                let why = format!(
                    "pod hostProcess value must be identical if both are specified, was {whole}"
                );
                let at = at.child("securityContext.windowsOptions.hostProcess");
                errors.invalid(&at, own, why);
            }
            hosts += usize::from(own.or(whole) == Some(true));
        }
    }
    if hosts == 0 {
        return;
    }
    if hosts != all {
        let why = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.invalid(path, "", why);
    }
    if !boolean(spec, &["hostNetwork"]) {
        let why = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.invalid(&path.child("hostNetwork"), json!(false), why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_names() {
        for good in ["user", "DOMAIN\\user", "my.domain.example\\user name"] {
            assert!(user_name(good).is_empty(), "{good}");
        }
        for bad in ["", "a\u{7}", "a\\b\\c", "\\x", "d\\", "...", "a@b"] {
            assert!(!user_name(bad).is_empty(), "{bad}");
        }
    }
}
