//! Whether a machine may change its release without leaving the cluster's members two releases apart. Pure.

use sampan_types::release::{Release, TooOld};

/// Another machine of the cluster.
#[derive(Debug, Clone)]
pub struct Member {
    pub name: String,
    pub release: Release,
    /// A server that responds, or an agent that is Ready.
    pub is_up: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "Sampan {current} runs only beside {floor} or newer, which leaves out {}. First upgrade every machine to \
         {floor}, one release at a time. Or stop Sampan on all machines, and run `sudo ./sampan install` with the new \
         executable on each, servers first",
        .0.join(", "),
        current = Release::CURRENT,
        floor = Release::PREVIOUS
    )]
    LeavesBehind(Vec<String>),
    #[error(
        "Sampan {0} cannot run beside {current}: a machine of a cluster goes back to {floor} at most. Downgrade every \
         machine to {floor} first",
        current = Release::CURRENT,
        floor = Release::PREVIOUS
    )]
    FallsBehind(Release),
}

/// Whether this executable may start beside the others. Returns a warning for each one that is too old but down, and so
/// blocks nothing.
pub fn may_run_beside(others: &[Member]) -> Result<Vec<String>, Refusal> {
    let too_old = others.iter().filter(|member| member.release.is_too_old());
    let (up, down): (Vec<&Member>, Vec<&Member>) = too_old.partition(|member| member.is_up);
    if !up.is_empty() {
        let title = |member: &Member| format!("{} ({})", member.name, member.release);
        return Err(Refusal::LeavesBehind(up.into_iter().map(title).collect()));
    }

    let warning = |member: &Member| {
        let way_up = TooOld(member.release);
        format!(
            "{} is not Ready, and cannot come back as it is: {way_up}",
            member.name
        )
    };
    Ok(down.into_iter().map(warning).collect())
}

/// Whether a machine that is not alone in its cluster may go from this executable to `target`.
pub fn may_change_to(target: Release) -> Result<(), Refusal> {
    if target.is_too_old() {
        return Err(Refusal::FallsBehind(target));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn member(name: &str, release: Release, is_up: bool) -> Member {
        let name = name.to_owned();
        Member {
            name,
            release,
            is_up,
        }
    }

    #[test]
    fn only_a_member_that_is_too_old_and_up_blocks_an_upgrade() {
        let old = Release::new(0, 7);
        let mut others = vec![
            member("previous", Release::PREVIOUS, true),
            member("previous-off", Release::PREVIOUS, false),
        ];
        assert_eq!(may_run_beside(&others), Ok(Vec::new()));

        others.push(member("shed", old, false));
        let warnings = may_run_beside(&others).unwrap();
        assert!(matches!(&warnings[..], [only] if only.starts_with("shed is not Ready")));

        others.push(member("pi", old, true));
        let expected = Refusal::LeavesBehind(vec!["pi (0.7)".to_owned()]);
        assert_eq!(may_run_beside(&others), Err(expected));
    }

    #[test]
    fn a_member_goes_back_one_release_at_most() {
        assert_eq!(may_change_to(Release::PREVIOUS), Ok(()));
        assert!(may_change_to(Release::new(0, 7)).is_err());
    }
}
