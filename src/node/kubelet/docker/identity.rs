//! Resolves the names of a container's user and groups in its image.
//!
//! The annotations can do only what the image itself could, with its `keys::DOCKER_USER` and `/etc/group`.

use k8s_openapi::api::core::v1::{Container, Pod};
use sampan_cri::runtime::v1::{ContainerConfig, Int64Value};
use sampan_types::keys;

use super::image_root::ImageRoot;
use super::{Error, entries};
use crate::config::security::ImageUser;
use crate::pod;

const USERS_FILE: &str = "/etc/passwd";
const GROUPS_FILE: &str = "/etc/group";

/// What the annotations request for one container.
pub(super) struct IdentityNames {
    /// `keys::DOCKER_USER[:GROUP]`
    user: Option<String>,
    added_groups: Vec<String>,
}

/// The IDs that [`IdentityNames`] stand for.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    uid: Option<i64>,
    gid: Option<i64>,
    added_groups: Vec<i64>,
}

impl IdentityNames {
    pub(super) fn of(pod: &Pod, container: &Container) -> Result<Self, Error> {
        let shared = pod::spec(pod).security_context.as_ref();
        let own = container.security_context.as_ref();
        let run_as_user = own
            .and_then(|own| own.run_as_user)
            .or_else(|| shared?.run_as_user);
        let user = values(pod, keys::DOCKER_USER, container)?
            .pop()
            .filter(|_| run_as_user.is_none());

        let added_groups = values(pod, keys::DOCKER_GROUP_ADD, container)?;
        let policy = shared.and_then(|shared| shared.supplemental_groups_policy.as_deref());
        if policy == Some("Strict") && !added_groups.is_empty() {
            return Err(Error::StrictGroups);
        }
        Ok(Self { user, added_groups })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.user.is_none() && self.added_groups.is_empty()
    }

    /// Blocking.
    pub(super) fn resolve(&self, image: &ImageRoot) -> Result<Identity, Error> {
        let mut identity = Identity::default();
        if self.is_empty() {
            return Ok(identity);
        }

        let groups = image.read(GROUPS_FILE)?;
        for name in &self.added_groups {
            identity.added_groups.push(find_group(&groups, name)?);
        }

        if let Some(text) = &self.user {
            let (user, group) = text.split_once(':').unwrap_or((text, ""));
            let (uid, primary_gid) = find_user(&image.read(USERS_FILE)?, user)?;
            identity.uid = Some(uid);
            identity.gid = Some(if group.is_empty() {
                primary_gid
            } else {
                find_group(&groups, group)?
            });
        }
        Ok(identity)
    }
}

impl Identity {
    /// What replaces the image's user, and is checked against `runAsNonRoot` like that.
    pub(crate) fn user(&self) -> Option<ImageUser> {
        Some(ImageUser {
            uid: Some(self.uid?),
            name: String::new(),
        })
    }

    /// Adds the groups to a rendered configuration, whose `runAsGroup` takes precedence.
    pub(crate) fn add_groups(&self, config: &mut ContainerConfig) {
        let linux = config.linux.get_or_insert_default();
        let context = linux.security_context.get_or_insert_default();
        context.run_as_group = context
            .run_as_group
            .or(self.gid.map(|value| Int64Value { value }));
        context.supplemental_groups.extend(&self.added_groups);
    }
}

/// The container's values in a list of `CONTAINER=VALUE`. A misspelt container is an error, since it might run as root.
pub(super) fn values(
    pod: &Pod,
    annotation: &'static str,
    container: &Container,
) -> Result<Vec<String>, Error> {
    let exists = |name: &str| pod::find_container(pod, name).is_some();
    let mut values = Vec::new();
    for entry in entries(pod, annotation) {
        let Some((name, value)) = entry.split_once('=').filter(|(name, _)| exists(name)) else {
            return Err(Error::Entry {
                annotation,
                entry: entry.to_owned(),
            });
        };
        if name == container.name {
            values.push(value.to_owned());
        }
    }
    Ok(values)
}

/// The user's ID and primary group. An ID that is not listed has group 0.
fn find_user(users: &str, name: &str) -> Result<(i64, i64), Error> {
    let number = parse_id(name);
    let listed = users.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        let listed_name = fields.next()?;
        let uid = parse_id(fields.nth(1)?)?;
        let gid = parse_id(fields.next()?)?;
        let is_match = number.map_or(listed_name == name, |number| number == uid);
        is_match.then_some((uid, gid))
    });
    listed
        .or(number.map(|uid| (uid, 0)))
        .ok_or_else(|| unknown(name, USERS_FILE))
}

fn find_group(groups: &str, name: &str) -> Result<i64, Error> {
    let listed = groups.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        fields.next().filter(|listed_name| *listed_name == name)?;
        parse_id(fields.nth(1)?)
    });
    parse_id(name)
        .or(listed)
        .ok_or_else(|| unknown(name, GROUPS_FILE))
}

/// Accepts the range of `runAsUser`. The runtime would truncate 2³² to root's ID.
fn parse_id(text: &str) -> Option<i64> {
    text.parse::<i32>()
        .ok()
        .filter(|id| *id >= 0)
        .map(i64::from)
}

fn unknown(name: &str, file: &'static str) -> Error {
    Error::UnknownName {
        name: name.to_owned(),
        file,
    }
}
