//! Space on the file systems of mounted claims.

use crate::lookup::MountedClaims;
use crate::machine::Disk;
use crate::volumes::deadline::statfs;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

/// By namespace and name. A volume that does not respond in time is left out.
pub(super) async fn read(claims: MountedClaims) -> BTreeMap<(String, String), Disk> {
    let all = claims
        .into_iter()
        .map(|(claim, path)| async move { Some((claim, statfs(&path, TIMEOUT).await.ok()??)) });
    join_all(all).await.into_iter().flatten().collect()
}
