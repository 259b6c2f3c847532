//! Resolves `--write-kubeconfig-group`. `/etc/group` is read directly because a static executable cannot load NSS modules.

use anyhow::Context;
use sampan_config::Settings;

/// The GID that is to own the admin kubeconfig, if a group is set.
#[expect(
    clippy::disallowed_methods,
    reason = "any failure is an error that names the file"
)]
pub(crate) fn of_kubeconfig(settings: &Settings) -> anyhow::Result<Option<u32>> {
    let Some(group) = &settings.write_kubeconfig_group else {
        return Ok(None);
    };
    if let Ok(gid) = group.parse() {
        return Ok(Some(gid));
    }
    let groups = std::fs::read_to_string("/etc/group").context("cannot read /etc/group")?;
    let gid = find(&groups, group).with_context(|| {
        format!("option --write-kubeconfig-group={group}: no such group in /etc/group; create it, or use a numeric GID")
    })?;
    Ok(Some(gid))
}

fn find(groups: &str, name: &str) -> Option<u32> {
    groups.lines().find_map(|line| {
        let mut fields = line.split(':');
        fields.next().filter(|group| *group == name)?;
        fields.nth(1)?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_group_is_found_by_its_whole_name() {
        let groups = "root:x:0:\nadmins:x:27:adm\nadm:x:4:pi\n";
        assert_eq!(super::find(groups, "adm"), Some(4));
        assert_eq!(super::find(groups, "pi"), None);
    }
}
