//! Carries out each step of the planners.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use sampan_types::replicated::ReplicatedVolume;
use sampan_util::{Backoff, disk};

use super::{Job, Step, Timers, Worker};
use crate::agent::maintenance::Maintenance;
use crate::host::files::{self, StoredRecord};
use crate::host::progress::Progress;
use crate::host::{Error, Slot, at, setup};
use crate::protocol::replica::{Action, Record};

/// A copy stays down after a disk error: long enough for the peer to take over, and in the end for a third node to replace it.
const DISK_REST: Backoff = Backoff::new(Duration::from_secs(40), Duration::from_mins(30));
const DISK_FAILURE_TTL: Duration = Duration::from_hours(24);

impl Worker {
    pub(super) fn take(
        &mut self,
        step: &Step,
        volume: Option<&ReplicatedVolume>,
    ) -> Result<(), Error> {
        match (step, self.slot.clone()) {
            (Step::Protocol(Action::Create(record)), _) => {
                volume.map_or(Ok(()), |volume| self.create(volume, record))
            }
            (Step::Protocol(Action::Record(record)), _) => {
                self.timers.connected = None;
                self.slot
                    .iter()
                    .filter(|_| record.peer.is_none())
                    .try_for_each(Slot::forget_peer)?;
                self.update(|stored| stored.record = record.clone())
            }
            (Step::Protocol(Action::MoveAside), _) => self.move_aside(),
            (Step::Protocol(Action::Delete), _) => files::delete(&self.directory),
            (Step::Protocol(Action::Attach), _) => self.attach(),
            (Step::Protocol(Action::Track), _) => self.note_attachment(),
            (_, Some(slot)) => {
                self.change_device(step, slot, volume.is_some_and(|one| !one.spec.awaits_data))
            }
            (_, None) => Ok(()),
        }
    }

    fn change_device(&mut self, step: &Step, slot: Slot, starts_empty: bool) -> Result<(), Error> {
        let bytes = self.device.map(|device| device.bytes);
        match step {
            Step::Protocol(Action::Stop) => self.stop(&slot),
            Step::Protocol(Action::Connect) => {
                self.connection.iter().try_for_each(|connection| {
                    check_is_private(connection.local).and_then(|()| slot.connect(connection))
                })?;
                self.timers.connected = Some(Instant::now());
                Ok(())
            }
            Step::Protocol(Action::Disconnect) => slot.disconnect(),
            Step::Protocol(Action::Initialise) => {
                self.timers.connected = None;
                slot.initialise()
            }
            Step::Protocol(Action::Invalidate) => slot.invalidate(),
            Step::Protocol(Action::Promote) => slot.promote(),
            Step::Protocol(Action::PromoteAlone { forced }) => slot.promote_alone(*forced),
            Step::Protocol(Action::Resume) => slot.resume(),
            Step::Protocol(Action::Format) => {
                self.start_job(step, bytes, move || slot.format(starts_empty))
            }
            Step::Protocol(Action::Mount) => self.start_job(step, None, move || slot.mount()),
            Step::Protocol(Action::Release) => self.start_job(step, None, move || slot.release()),
            Step::Protocol(
                Action::Create(_)
                | Action::Record(_)
                | Action::MoveAside
                | Action::Delete
                | Action::Attach
                | Action::Track,
            ) => Ok(()),
            Step::Maintenance(Maintenance::GrowImage(wanted)) => {
                let needed = wanted.saturating_sub(slot.image_bytes()?);
                self.agent
                    .settings
                    .space
                    .check(&self.directory, needed)
                    .map_err(Error::NoSpace)?;
                files::grow_image(&self.directory, *wanted)?;
                slot.reread_image_size()
            }
            Step::Maintenance(Maintenance::GrowDevice) => slot.grow(),
            Step::Maintenance(Maintenance::GrowFilesystem) => {
                self.start_job(step, bytes, move || slot.grow_filesystem())
            }
            Step::Protocol(Action::Compare(token))
            | Step::Maintenance(Maintenance::Compare(token)) => slot.compare(*token),
        }
    }

    fn stop(&mut self, slot: &Slot) -> Result<(), Error> {
        slot.stop()?;
        if self.device.is_some_and(|device| !device.is_attached()) {
            self.rests
                .retain(|until| until.elapsed() < DISK_FAILURE_TTL);
            self.rests.push(
                Instant::now() + DISK_REST.delay(self.rests.len().try_into().unwrap_or(u32::MAX)),
            );
        }
        Ok(())
    }

    pub(super) fn prepare_host(&self) -> Result<(), Error> {
        let settings = &self.agent.settings;
        setup::prepare(
            &settings.agent_dir,
            &settings.journal,
            settings.install_tools,
        )
    }

    fn create(&mut self, volume: &ReplicatedVolume, record: &Record) -> Result<(), Error> {
        self.prepare_host()?;
        check_is_private(self.agent.settings.address)?;
        Slot::check_is_free(volume.status.slot, &self.name)?;
        if disk::exists(&self.directory)? {
            self.move_aside()?;
        }

        // A growth that does not fit must not keep the volume from getting a second copy.
        let primary = volume
            .state()
            .and_then(|state| state.last_device(&record.assignment.primary));
        let bytes = primary
            .map(|device| device.bytes)
            .filter(|bytes| *bytes > 0)
            .unwrap_or(volume.status.bytes);
        let stored = StoredRecord::new(&volume.spec.claim, volume.status.slot, record.clone());
        files::create(&self.directory, &stored, bytes, |path| {
            self.agent
                .settings
                .space
                .check(path, bytes + files::METADATA_BYTES)
        })
        .map_err(
            |error| match (error, files::find_replaced(&self.directory)) {
                (Error::NoSpace(cause), Some(aside)) => {
                    Error::NoSpaceBesideReplaced { cause, aside }
                }
                (error, _) => error,
            },
        )?;
        self.load(Some(volume))
    }

    fn attach(&mut self) -> Result<(), Error> {
        self.timers = Timers::default();
        self.unmarked_bytes = 0;
        self.is_prepared = false;
        self.prepare_host()?;
        self.note_attachment()?;
        self.stored
            .iter()
            .try_for_each(|stored| Slot::claim(stored.slot, &self.name)?.attach(&self.directory))
    }

    fn note_attachment(&mut self) -> Result<(), Error> {
        let is_clean = files::is_clean(&self.directory)?;
        self.update(|stored| {
            stored
                .record
                .trust
                .note_attachment(is_clean, rand::random())
        })?;
        files::mark_in_use(&self.directory)
    }

    /// Only a standby that 0.3.0 left blank is deleted instead: it is unverified, and has never had a file system.
    fn move_aside(&self) -> Result<(), Error> {
        let is_unused =
            |stored: &StoredRecord| !stored.record.trust.verified && stored.filesystem_bytes == 0;
        if self.stored.as_ref().is_some_and(is_unused) && files::is_blank(&self.directory) {
            return files::delete(&self.directory);
        }

        let aside = files::move_aside(&self.directory)?;
        self.warn(
            "ReplicaReplaced",
            format!(
                "the replaced copy of volume {} is kept in {} until you remove it; it may have data that the volume lacks",
                self.name,
                aside.display()
            ),
        );
        Ok(())
    }

    fn start_job(
        &mut self,
        step: &Step,
        bytes: Option<u64>,
        work: impl FnOnce() -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let thread = at(&self.directory, |_| std::thread::Builder::new().spawn(work))?;
        self.job = Some(Job {
            step: step.clone(),
            bytes,
            thread,
            progress: Progress::default(),
        });
        Ok(())
    }
}

fn check_is_private(address: IpAddr) -> Result<(), Error> {
    let is_private = match address {
        // Tailscale and other VPNs use the shared address space.
        IpAddr::V4(v4) => {
            v4.is_private() || v4.is_link_local() || matches!(v4.octets(), [100, 64..128, ..])
        }
        IpAddr::V6(v6) => v6.is_unique_local(),
    };
    is_private
        .then_some(())
        .ok_or(Error::PublicAddress(address))
}
