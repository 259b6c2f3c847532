//! A volume's DRBD device. What the kernel does not tell is kept in the runtime directory, and so outlives a restart of Sampan.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sampan_host::programs::command;
use sampan_util::disk;

use super::files::{self, IMAGE, METADATA};
use super::filesystem::DRBD_MAJOR;
use super::{
    COMMAND_TIMEOUT, Error, MAX_POLL_INTERVAL, RUNTIME, at, firewall, make_directory,
    read_required, run, run_within, status, unless_missing, write,
};
use crate::protocol::{Device, Link};

const FIRST_PORT: u16 = 17700;
/// Far from the loop devices that `losetup --find` hands out, because our limit on discards outlives their use.
const FIRST_LOOP_DEVICE: u16 = 17700;
/// A resync slows down to the minimum while the app is busy.
const DISK_OPTIONS: &str = "--fencing=resource-and-stonith --on-io-error=detach --c-plan-ahead=0 --resync-rate=40M --c-min-rate=8M";
/// A dead peer is noticed within 5 s, and one whose disk hangs within 30 s. The timeouts are in tenths of a second.
/// With checksums, a rebuild does not write the empty part of a volume.
const NET_OPTIONS: &str = "--protocol=C --ping-int=3 --ping-timeout=20 --timeout=25 --ko-count=12 --connect-int=3 --verify-alg=crc32c --csums-alg=sha256 --cram-hmac-alg=sha256";
/// Longer than the pings of [`NET_OPTIONS`] take to notice a silent peer.
const LINK_TIMEOUT: Duration = Duration::from_secs(8);
/// At most 4 MiB wait for the disk. By default it is 160 MiB, which a slow disk completes in bursts that are minutes apart: it
/// would count as hung, and the node's record would wait behind them.
const QUEUE_LIMITS: [(&str, &str); 2] = [("max_sectors_kb", "128"), ("nr_requests", "32")];

pub fn port(slot: u16) -> u16 {
    FIRST_PORT + slot
}

pub(crate) struct Connection {
    pub(crate) local: IpAddr,
    pub(crate) peer: IpAddr,
    pub(crate) secret: String,
}

/// What a node knows about its device beyond the [`Device`] that it reports.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Details {
    pub(crate) is_mounted: bool,
    pub(crate) image_bytes: u64,
    pub(crate) has_skipped_sync: bool,
    pub(crate) has_interrupted_resync: bool,
}

/// A device number and a port, held by one volume.
#[derive(Clone)]
pub(crate) struct Slot {
    pub(super) number: u16,
    pub(super) volume: String,
}

impl Slot {
    pub(super) fn all() -> Result<Vec<Self>, Error> {
        let mut slots = Vec::new();
        for path in disk::list(RUNTIME.as_ref())?.unwrap_or_default() {
            let number = path
                .file_name()
                .and_then(|name| name.to_str()?.parse().ok());
            if let Some(number) = number
                && let Some(volume) = disk::read_text(&path.join("volume"))?
            {
                slots.push(Self { number, volume });
            }
        }
        Ok(slots)
    }

    pub(crate) fn of(volume: &str) -> Result<Option<Self>, Error> {
        Ok(Self::all()?.into_iter().find(|slot| slot.volume == volume))
    }

    pub(crate) fn check_is_free(number: u16, volume: &str) -> Result<(), Error> {
        let holder = Self::all()?
            .into_iter()
            .find(|slot| slot.number == number && slot.volume != volume);
        holder.map_or(Ok(()), |holder| Err(Error::SlotTaken(holder.volume)))
    }

    pub(crate) fn claim(number: u16, volume: &str) -> Result<Self, Error> {
        Self::check_is_free(number, volume)?;
        let slot = Self {
            number,
            volume: volume.to_owned(),
        };
        make_directory(slot.file(""))?;
        write(slot.file("volume"), volume)?;
        Ok(slot)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        Path::new(RUNTIME).join(self.number.to_string()).join(name)
    }

    pub(super) fn remove(&self, name: &str) -> Result<(), Error> {
        at(self.file(name), |path| {
            unless_missing(fs::remove_file(path))
        })
    }

    /// Runs a command of `drbdsetup` that takes the device.
    pub(super) fn setup(&self, command: &str) -> Result<(), Error> {
        run(&format!("drbdsetup {command} {}", self.number))
    }

    /// For the image and for the metadata.
    fn loop_devices(&self) -> [String; 2] {
        [0, 1].map(|offset| format!("loop{}", FIRST_LOOP_DEVICE + 2 * self.number + offset))
    }

    pub(crate) fn observe(&self) -> Result<Option<Device>, Error> {
        let Some(device) = status::parse(&status::read()?, self.number) else {
            return Ok(None);
        };
        Ok(Some(Device {
            unsettled: self.has_mark("unsettled")?,
            diverged: self.has_mark("diverged")? && !device.is_connected(),
            bytes: bytes_of(&format!("drbd{}", self.number))?,
            ..device
        }))
    }

    pub(super) fn has_mark(&self, name: &str) -> Result<bool, Error> {
        Ok(disk::entry(&self.file(name))?.is_some())
    }

    pub(crate) fn details(&self) -> Result<Details, Error> {
        let mounted_from = disk::metadata(&self.mount_point())?.map(|root| root.dev());
        Ok(Details {
            is_mounted: mounted_from.is_some_and(|device| rustix::fs::major(device) == DRBD_MAJOR),
            image_bytes: self.image_bytes()?,
            has_skipped_sync: self.has_mark("initialised")?,
            has_interrupted_resync: self.has_mark("interrupted")?,
        })
    }

    pub(crate) fn image_bytes(&self) -> Result<u64, Error> {
        bytes_of(&self.loop_devices()[0])
    }

    /// A divergence concerns only one peer.
    pub(crate) fn forget_peer(&self) -> Result<(), Error> {
        self.remove("diverged")
    }

    /// A link to the copy's directory, for the kernel's helper and for a shutdown.
    fn copy(&self) -> PathBuf {
        self.file("copy")
    }

    /// False for a device that 0.3.0 has attached.
    pub(crate) fn is_linked(&self) -> Result<bool, Error> {
        self.has_mark("copy")
    }

    pub(crate) fn link(&self, directory: &Path) -> Result<(), Error> {
        self.remove("copy")?;
        at(self.copy(), |link| {
            std::os::unix::fs::symlink(directory, link)
        })
    }

    /// Makes the blocks of the last resync durable.
    fn flush(&self) -> Result<(), Error> {
        files::flush_image(&self.copy())?;
        files::end_resync(&self.copy())?;
        self.remove("interrupted")
    }

    pub(crate) fn settle(&self) -> Result<(), Error> {
        self.flush()?;
        self.remove("unsettled")
    }

    pub(crate) fn invalidate(&self) -> Result<(), Error> {
        self.setup("invalidate")?;
        self.remove("interrupted")
    }

    /// The requests that the image and the metadata have completed, if some are waiting.
    pub(crate) fn progress_while_busy(&self) -> Option<u64> {
        let [image, metadata] = self.loop_devices().map(|device| requests_of(&device));
        let (image, metadata) = (image.ok()?, metadata.ok()?);
        (image.in_flight + metadata.in_flight > 0).then_some(image.completed + metadata.completed)
    }

    /// Counts those of the image and of DRBD, which also waits for the standby: either may be the slow one.
    pub(super) fn completed_requests(&self) -> Result<u64, Error> {
        let image = requests_of(&self.loop_devices()[0])?;
        let device = requests_of(&format!("drbd{}", self.number))?;
        Ok(image.completed + device.completed)
    }

    pub(crate) fn attach(&self, directory: &Path) -> Result<(), Error> {
        write(self.file("unsettled"), "")?;
        self.link(directory)?;
        if files::is_resyncing(directory)? {
            write(self.file("interrupted"), "")?;
        }
        self.detach_loop_devices()?;
        for (device, file) in self.loop_devices().iter().zip([IMAGE, METADATA]) {
            run_within(
                COMMAND_TIMEOUT,
                command(&format!("losetup --direct-io=on /dev/{device}")).arg(directory.join(file)),
            )?;
            // A weekly fstrim would otherwise give the reserved space away. It fails where there are no discards anyway.
            drop(write(
                format!("/sys/block/{device}/queue/discard_max_bytes"),
                "0",
            ));
        }

        let (number, [image, metadata]) = (self.number, self.loop_devices());
        run(&format!(
            "drbdmeta --force {number} v08 /dev/{metadata} flex-external apply-al"
        ))?;
        run(&format!("drbdsetup new-resource sampan-{number}"))?;
        run(&format!("drbdsetup new-minor sampan-{number} {number} 0"))?;
        run(&format!(
            "drbdsetup attach {number} /dev/{image} /dev/{metadata} flexible {DISK_OPTIONS}"
        ))
    }

    pub(crate) fn limit_queue(&self) -> Result<(), Error> {
        let [image, _] = self.loop_devices();
        QUEUE_LIMITS
            .iter()
            .try_for_each(|(name, value)| write(format!("/sys/block/{image}/queue/{name}"), value))
    }

    fn detach_loop_devices(&self) -> Result<(), Error> {
        for device in self.loop_devices() {
            if bytes_of(&device)? > 0 {
                run(&format!("losetup --detach /dev/{device}"))?;
            }
        }
        Ok(())
    }

    fn arguments(&self, connection: &Connection) -> String {
        let [local, peer] = [connection.local, connection.peer].map(|address| {
            format!(
                "{}:{}",
                if address.is_ipv4() { "ipv4" } else { "ipv6" },
                SocketAddr::new(address, port(self.number))
            )
        });
        format!("{local} {peer} --shared-secret={}", connection.secret)
    }

    pub(crate) fn has(&self, connection: &Connection) -> bool {
        // One that cannot be read is made anew.
        disk::read_text(&self.file("connection"))
            .is_ok_and(|text| text == Some(self.arguments(connection)))
    }

    pub(crate) fn connect(&self, connection: &Connection) -> Result<(), Error> {
        // A crash during a promotion leaves the grant behind.
        self.remove("grant")?;
        for stale in ["comparison", "initialised", "interrupted"] {
            self.remove(stale)?;
        }
        firewall::remove(port(self.number))?;
        self.restrict_port(connection.peer)?;

        let arguments = self.arguments(connection);
        write(self.file("connection"), &arguments)?;
        run(&format!(
            "drbdsetup connect sampan-{} {arguments} {NET_OPTIONS}",
            self.number
        ))
    }

    pub(crate) fn restrict_port(&self, peer: IpAddr) -> Result<(), Error> {
        Ok(firewall::restrict(port(self.number), peer)?)
    }

    /// Without `--force`, the two kernels would agree that the standby is outdated.
    pub(crate) fn disconnect(&self) -> Result<(), Error> {
        let arguments = read_required(&self.file("connection"))?;
        if let Err(error) = self.let_link_time_out(arguments.starts_with("ipv4")) {
            tracing::warn!(volume = self.volume, %error, "disconnecting without a wait for the app's flushes");
        }
        run(&format!(
            "drbdsetup disconnect {} --force",
            arguments.rsplit_once(' ').unwrap_or_default().0
        ))
    }

    /// Ends a link as a pulled cable would, if that freezes the primary.
    ///
    /// DRBD 8.4 never completes a flush that the disk finishes during a freeze, and the device then hangs until a reboot. While
    /// the link times out, the app waits for its writes, and its flushes end.
    fn let_link_time_out(&self, is_ipv4: bool) -> Result<(), Error> {
        let would_freeze =
            || Ok::<_, Error>(self.observe()?.unwrap_or_default().freezes_without_link());
        if would_freeze()? {
            firewall::silence(port(self.number), is_ipv4)?;
        }
        let started = Instant::now();
        while would_freeze()? && started.elapsed() < LINK_TIMEOUT {
            std::thread::sleep(MAX_POLL_INTERVAL);
        }
        Ok(())
    }

    pub(crate) fn initialise(&self) -> Result<(), Error> {
        write(self.file("initialised"), "")?;
        self.setup("new-current-uuid --clear-bitmap")
    }

    pub(crate) fn promote(&self) -> Result<(), Error> {
        self.flush()?;
        self.setup("primary")
    }

    pub(crate) fn promote_alone(&self, is_forced: bool) -> Result<(), Error> {
        self.flush()?;
        write(self.file("grant"), "")?;
        let promoted = self.setup(if is_forced {
            "primary --force"
        } else {
            "primary"
        });
        self.remove("grant").and(promoted)
    }

    pub(crate) fn resume(&self) -> Result<(), Error> {
        self.setup("resume-io")
    }

    pub(crate) fn compare(&self, standby_token: u32) -> Result<(), Error> {
        self.setup("verify --start=0")?;
        write(self.file("comparison"), &standby_token.to_string())
    }

    /// The standby's token, if a comparison has begun and the link has held since.
    pub(crate) fn comparison(&self) -> Result<Option<u32>, Error> {
        let text = disk::read_text(&self.file("comparison"))?;
        Ok(text.and_then(|text| text.parse().ok()))
    }

    pub(crate) fn forget_comparison(&self) -> Result<(), Error> {
        self.remove("comparison")
    }

    pub(crate) fn is_any_comparing() -> bool {
        status::read().is_ok_and(|text| text.contains("cs:Verify"))
    }

    pub(crate) fn reread_image_size(&self) -> Result<(), Error> {
        run(&format!(
            "losetup --set-capacity /dev/{}",
            self.loop_devices()[0]
        ))
    }

    /// The new part of both images is zero, and so needs no resync.
    pub(crate) fn grow(&self) -> Result<(), Error> {
        self.setup("resize --assume-clean")
    }

    /// Removes the device, even if it is in use.
    pub(crate) fn stop(&self) -> Result<(), Error> {
        let device = self.observe()?.unwrap_or_default();
        self.fail_writes(device)?;
        self.down(device)
    }

    /// Like [`Self::stop`], without waiting for the disk. The copy is compared when it is next attached.
    pub(super) fn abandon(&self) -> Result<(), Error> {
        self.fail_writes(self.observe()?.unwrap_or_default())?;
        self.down(Device::default())
    }

    /// Ends all use of a primary.
    fn fail_writes(&self, device: Device) -> Result<(), Error> {
        if device.primary {
            self.kill_users()?;
            if device.link != Link::StandAlone {
                self.disconnect()?;
            }
            if device.is_attached() {
                self.setup("detach --force")?;
            }
            // The resume can report frozen writes as done, so no process may be left to hear that: not even one that the
            // kubelet has just restarted.
            self.kill_users()?;
            self.resume()?;
            self.unmount_everywhere(COMMAND_TIMEOUT)?;
        }
        Ok(())
    }

    /// `before` is the device before it was stopped. A copy whose disk had failed is not clean.
    pub(super) fn down(&self, before: Device) -> Result<(), Error> {
        run(&format!("drbdsetup down sampan-{}", self.number))?;
        self.detach_loop_devices()?;
        if before.is_attached()
            && self.is_linked()?
            && let Err(error) = files::mark_clean(&self.copy())
        {
            tracing::warn!(volume = self.volume, %error, "this copy will be compared when it is next attached");
        }
        firewall::remove(port(self.number))?;
        at(self.file(""), |path| fs::remove_dir_all(path))
    }
}

/// A device that does not exist has none.
fn requests_of(device: &str) -> Result<status::Requests, Error> {
    let text = disk::read_text(format!("/sys/block/{device}/stat").as_ref())?;
    Ok(status::parse_requests(&text.unwrap_or_default()))
}

/// A device that does not exist has none.
fn bytes_of(device: &str) -> Result<u64, Error> {
    let sectors = disk::read_text(format!("/sys/block/{device}/size").as_ref())?;
    Ok(sectors.unwrap_or_default().trim().parse().unwrap_or(0) * 512)
}
