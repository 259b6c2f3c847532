//! A wall clock that tests can control, and the steps of the real one, which ordinary timers do not notice.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use jiff::tz::TimeZone;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use crate::disk;

/// Real by default; a manual clock stands still until it is advanced.
#[derive(Debug, Clone, Default)]
pub struct Clock(Option<Arc<AtomicU64>>);

impl Clock {
    pub fn system() -> Self {
        Self(None)
    }

    pub fn manual(start: SystemTime) -> Self {
        let since = start.duration_since(UNIX_EPOCH).unwrap_or_default();
        let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        Self(Some(Arc::new(AtomicU64::new(millis))))
    }

    pub fn now(&self) -> SystemTime {
        match &self.0 {
            None => SystemTime::now(),
            Some(millis) => UNIX_EPOCH + Duration::from_millis(millis.load(Ordering::Relaxed)),
        }
    }

    pub fn timestamp(&self) -> jiff::Timestamp {
        self.now().try_into().unwrap_or_default()
    }

    /// Advances a manual clock; does nothing for the system clock.
    pub fn advance(&self, by: Duration) {
        if let Some(millis) = &self.0 {
            let by = u64::try_from(by.as_millis()).unwrap_or(u64::MAX);
            millis.fetch_add(by, Ordering::Relaxed);
        }
    }
}

/// A lower bound for the current time (June 2026).
const FIRST_RELEASE: Duration = Duration::from_secs(1_780_272_000);

/// The current time, but no earlier than the first release: boards without an RTC boot in 1970, and what they sign then
/// (certificates above all) must still be valid after NTP has set the clock.
pub fn plausible_now() -> SystemTime {
    SystemTime::now().max(first_release())
}

pub fn first_release() -> SystemTime {
    UNIX_EPOCH + FIRST_RELEASE
}

/// The steps of this machine's clock. The daemon runs [`ClockSteps::watch`] on it.
pub static STEPS: ClockSteps = ClockSteps::new();

/// Counts how often the wall clock has been set. A delay that was computed from a date holds only while the count stays.
#[derive(Default)]
pub struct ClockSteps {
    count: AtomicU64,
    stepped: Notify,
    jumps: Mutex<Jumps>,
}

#[derive(Default)]
struct Jumps {
    /// Started by the first measurement.
    meter: Option<JumpMeter>,
    last: Option<Instant>,
}

impl ClockSteps {
    pub const fn new() -> Self {
        Self {
            count: AtomicU64::new(0),
            stepped: Notify::const_new(),
            jumps: Mutex::new(Jumps {
                meter: None,
                last: None,
            }),
        }
    }

    pub fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Returns once the count is no longer `seen`.
    pub async fn changed(&self, seen: u64) {
        let stepped = self.stepped.notified();
        if self.count() == seen {
            stepped.await;
        }
    }

    /// Counts a step, and wakes all that wait for one.
    pub fn record(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.stepped.notify_waiters();
    }

    /// The running time since the last [jump](JumpMeter). A greater age that is computed from dates may include the jump.
    ///
    /// It covers every date that was read before the call, even if [`Self::watch`] has not woken yet.
    pub fn since_jump(&self) -> Option<Duration> {
        self.measure();
        self.jumps.lock().last.map(|at| at.elapsed())
    }

    fn measure(&self) {
        let mut jumps = self.jumps.lock();
        if let Some(seconds) = jumps.meter.get_or_insert_with(JumpMeter::start).take() {
            jumps.last = Some(Instant::now());
            drop(jumps);
            tracing::info!(seconds, "the clock was set");
        }
    }

    /// Records each step that the kernel reports. Never returns.
    pub async fn watch(&self) {
        const DECADE: Duration = Duration::from_secs(3650 * 86_400);
        const RETRY: Duration = Duration::from_secs(60);

        self.measure();
        loop {
            if let Err(error) = wall_clock_reaches(SystemTime::now() + DECADE).await {
                // The clock may be set meanwhile, so this counts as a step.
                tracing::warn!(%error, "cannot watch the clock; retrying");
                tokio::time::sleep(RETRY).await;
            }
            self.measure();
            self.record();
        }
    }
}

/// Measures jumps of the wall clock against the monotonic one. A jump is a step beyond the routine corrections of NTP.
pub struct JumpMeter {
    wall: SystemTime,
    monotonic: Instant,
}

impl JumpMeter {
    const MIN_SECONDS: i64 = 10;

    pub fn start() -> Self {
        Self {
            wall: SystemTime::now(),
            monotonic: Instant::now(),
        }
    }

    /// By how many seconds the clock has jumped since the last call; negative if it was set back.
    pub fn take(&mut self) -> Option<i64> {
        let before = std::mem::replace(self, Self::start());
        let expected = before.wall + (self.monotonic - before.monotonic);
        let seconds = match self.wall.duration_since(expected) {
            Ok(ahead) => ahead.as_secs().cast_signed(),
            Err(behind) => -behind.duration().as_secs().cast_signed(),
        };
        (seconds.abs() >= Self::MIN_SECONDS).then_some(seconds)
    }
}

/// Calls `act` whenever the wall clock is set. Never returns.
pub async fn on_clock_set(act: impl Fn()) {
    let mut seen = STEPS.count();
    loop {
        STEPS.changed(seen).await;
        seen = STEPS.count();
        act();
    }
}

/// Returns when the wall clock reaches `deadline` or is set; the caller must then check the time again.
pub async fn wall_clock_reaches(deadline: SystemTime) -> io::Result<()> {
    let since = deadline.duration_since(UNIX_EPOCH).unwrap_or_default();
    // An all-zero value would disarm the timer.
    let nanos = i64::from(since.subsec_nanos()).max(1);
    let timer = timerfd_create(
        TimerfdClockId::Realtime,
        TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
    )?;
    let at = Itimerspec {
        it_interval: Timespec::default(),
        it_value: Timespec {
            tv_sec: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: nanos,
        },
    };
    let flags = TimerfdTimerFlags::ABSTIME | TimerfdTimerFlags::CANCEL_ON_SET;
    timerfd_settime(&timer, flags, &at)?;
    // SAFETY: the descriptor is owned by the registration and closed after it.
    let timer = unsafe { AsyncFd::register_with_interest(timer, Interest::READABLE) }?;
    loop {
        let mut guard = timer.readable().await?;
        match rustix::io::read(&timer, &mut [0_u8; 8]) {
            Ok(_) | Err(Errno::CANCELED) => return Ok(()),
            Err(Errno::AGAIN) => guard.clear_ready(),
            Err(error) => return Err(error.into()),
        }
    }
}

pub fn local_zone() -> TimeZone {
    // Not `TimeZone::system`, which would hold an index of all zones in memory.
    let zone = disk::read(Path::new("/etc/localtime")).ok().flatten();
    let zone = zone.and_then(|data| TimeZone::tzif("local", &data).ok());
    zone.unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn dates_are_waited_for() {
        let started = std::time::Instant::now();
        wall_clock_reaches(SystemTime::now() + Duration::from_millis(50))
            .await
            .unwrap();
        assert!(started.elapsed() >= Duration::from_millis(40));
        wall_clock_reaches(UNIX_EPOCH).await.unwrap();
        assert!(started.elapsed() < Duration::from_secs(20));
    }

    #[test]
    fn a_jump_is_measured_once_and_in_either_direction() {
        let offset = Duration::from_secs(630);
        let mut meter = JumpMeter::start();
        meter.wall -= offset;
        assert_eq!(meter.take().unwrap() / 60, 10);
        meter.wall += offset;
        assert_eq!(meter.take().unwrap() / 60, -10);
        assert_eq!(meter.take(), None);
    }

    #[test]
    fn a_jump_is_known_before_the_kernel_reports_it() {
        let steps = ClockSteps::new();
        assert_eq!(steps.since_jump(), None);
        steps.jumps.lock().meter.as_mut().unwrap().wall = UNIX_EPOCH;
        let first = steps.since_jump().unwrap();
        assert!(steps.since_jump().unwrap() >= first);
    }

    #[test]
    fn a_manual_clock_moves_only_when_told() {
        let clock = Clock::manual(UNIX_EPOCH + Duration::from_secs(100));
        let copy = clock.clone();
        clock.advance(Duration::from_secs(5));
        assert_eq!(copy.now(), UNIX_EPOCH + Duration::from_secs(105));
    }
}
