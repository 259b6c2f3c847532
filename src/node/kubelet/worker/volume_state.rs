//! The state of a pod's volumes, and when to set them up again.

use super::jobs::MountOutcome;
use crate::plan::VolumePhase;
use crate::volumes::MountedVolumes;
use crate::volumes::certificate::PodCertificates;
use crate::volumes::token::Tokens;
use jiff::{SignedDuration, Timestamp};
use std::sync::Arc;

const FIRST_RETRY: SignedDuration = SignedDuration::from_millis(500);
const LAST_RETRY: SignedDuration = SignedDuration::from_secs(122);

#[derive(Default)]
pub(super) struct VolumeState {
    pub phase: VolumePhase,
    pub mounted: MountedVolumes,
    /// Set from the first mount until the release.
    pub certificates: Option<Arc<PodCertificates>>,
    tokens: Tokens,
    renew_at: Option<Timestamp>,
    failures: u32,
    retry_at: Option<Timestamp>,
    /// Something changed since the last attempt began.
    is_outdated: bool,
}

impl VolumeState {
    pub fn at(&self, now: Timestamp) -> VolumePhase {
        match self.phase {
            VolumePhase::Mounted if self.renew_at.is_some_and(|at| now >= at) => VolumePhase::Stale,
            phase => phase,
        }
    }

    pub fn retry_at(&self) -> Option<Timestamp> {
        self.retry_at
    }

    /// Never in the past: a renewal that is due is under way or waits for its retry, and the worker
    /// would spin meanwhile.
    pub fn next_renewal(&self, now: Timestamp) -> Option<Timestamp> {
        self.renew_at.filter(|at| *at > now)
    }

    pub fn invalidate(&mut self) {
        if self.phase == VolumePhase::Mounted {
            self.phase = VolumePhase::Stale;
        }
        self.is_outdated = true;
        self.retry_at = None;
    }

    pub fn release(&mut self) {
        self.phase = VolumePhase::Released;
        self.tokens = Tokens::default();
        self.certificates = None;
    }

    /// An attempt begins; returns the tokens that it may reuse.
    pub fn begin(&mut self) -> Tokens {
        self.is_outdated = false;
        self.tokens.clone()
    }

    pub fn finish(&mut self, outcome: MountOutcome, now: Timestamp) {
        self.renew_at = outcome.renew_at;
        if self.phase == VolumePhase::Released {
            return;
        }
        self.tokens = outcome.tokens;
        if outcome.is_complete {
            self.mounted = outcome.volumes;
            self.failures = 0;
            self.retry_at = None;
            self.phase = if self.is_outdated {
                VolumePhase::Stale
            } else {
                VolumePhase::Mounted
            };
        } else if !self.is_outdated {
            let factor = 1 << self.failures.min(10);
            self.retry_at = Some(now + (FIRST_RETRY * factor).min(LAST_RETRY));
            self.failures += 1;
            // Volumes that are already mounted stay usable.
            if self.phase != VolumePhase::Unmounted {
                self.phase = VolumePhase::Stale;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::at;

    #[test]
    fn a_renewal_that_is_due_makes_volumes_stale_and_wakes_nobody() {
        let mut state = VolumeState::default();
        let outcome = MountOutcome {
            is_complete: true,
            renew_at: Some(at(60)),
            ..MountOutcome::default()
        };
        state.finish(outcome, at(0));
        assert_eq!(
            (state.at(at(59)), state.next_renewal(at(59))),
            (VolumePhase::Mounted, Some(at(60)))
        );
        assert_eq!(
            (state.at(at(60)), state.next_renewal(at(60))),
            (VolumePhase::Stale, None)
        );
    }
}
