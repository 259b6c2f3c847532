//! A site's link to the outside: two TAP devices, between which this process carries the frames.
//!
//! Not every kernel has `netem`, so rate, loss and delay are applied here.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::support::netns::{Namespace, ip};
use crate::support::output;

const TUNSETIFF: Opcode = opcode::write::<i32>(b'T', 202);
/// `IFF_TAP | IFF_NO_PI`.
const TAP_FLAGS: u16 = 0x1002;
const ETHERNET_HEADER_LEN: usize = 14;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
/// A packet that would wait longer for its turn is dropped, as by a modem whose buffer is full.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(300);

/// IP bytes, as the site's provider would bill them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteCount {
    pub sent: u64,
    pub received: u64,
}

/// These apply to each direction.
#[derive(Clone, Copy, Default)]
struct Conditions {
    is_down: bool,
    bits_per_second: Option<u64>,
    loss_percent: u32,
    delay: Duration,
    mtu: Option<u64>,
}

pub struct Uplink {
    conditions: Arc<Mutex<Conditions>>,
    sent: Arc<AtomicU64>,
    received: Arc<AtomicU64>,
    /// The namespace and the name of each device.
    devices: [(String, String); 2],
}

impl Uplink {
    /// Joins a new link `wan` of the router to the switch.
    pub(super) fn connect(router: &Namespace, switch: &Namespace, number: u8) -> Self {
        let port = format!("uplink{number}");
        let inner = Arc::new(open_tap(router, "wan"));
        let outer = Arc::new(open_tap(switch, &port));
        ip(&["-n", &router.name, "link", "set", "wan", "up"]);
        // A bridge takes the lowest address among its ports, and must keep the one that it has.
        let plug = format!(
            "-n {} link set {port} address fe:ff:ff:ff:ff:{number:02x} master eth0 up",
            switch.name
        );
        ip(&Vec::from_iter(plug.split(' ')));

        let uplink = Self {
            conditions: Arc::default(),
            sent: Arc::default(),
            received: Arc::default(),
            devices: [
                (router.name.clone(), "wan".to_owned()),
                (switch.name.clone(), port),
            ],
        };
        uplink.carry(&inner, &outer, &uplink.sent);
        uplink.carry(&outer, &inner, &uplink.received);
        uplink
    }

    /// Without a connection packets vanish, and no error tells the sender.
    pub fn set_connected(&self, is_connected: bool) {
        self.conditions.lock().unwrap().is_down = !is_connected;
    }

    pub fn set_rate(&self, bits_per_second: Option<u64>) {
        self.conditions.lock().unwrap().bits_per_second = bits_per_second;
    }

    pub fn set_loss(&self, percent: u32) {
        self.conditions.lock().unwrap().loss_percent = percent;
    }

    /// A round trip takes twice as long.
    pub fn set_delay(&self, delay: Duration) {
        self.conditions.lock().unwrap().delay = delay;
    }

    /// Larger packets vanish, and no ICMP error tells the sender.
    pub fn set_mtu(&self, bytes: u64) {
        self.conditions.lock().unwrap().mtu = Some(bytes);
    }

    pub fn bytes(&self) -> ByteCount {
        ByteCount {
            sent: self.sent.load(Ordering::Relaxed),
            received: self.received.load(Ordering::Relaxed),
        }
    }

    /// Starts the two threads of one direction, which end when the device is deleted.
    fn carry(&self, from: &Arc<File>, to: &Arc<File>, count: &Arc<AtomicU64>) {
        let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
        let to = Arc::clone(to);
        std::thread::spawn(move || {
            for (arrival, frame) in receiver {
                std::thread::sleep(arrival.saturating_duration_since(Instant::now()));
                let _is_lost = (&*to).write(&frame);
            }
        });

        let from = Arc::clone(from);
        let count = Arc::clone(count);
        let conditions = Arc::clone(&self.conditions);
        std::thread::spawn(move || {
            let mut queue = Queue {
                random: StdRng::seed_from_u64(0),
                idle_at: Instant::now(),
            };
            let mut buffer = [0; 2048];
            while let Ok(length) = (&*from).read(&mut buffer) {
                let frame = &buffer[..length];
                // A provider carries and bills neither ARP nor the multicast with which a bridge announces itself.
                let is_unicast = frame.first().is_some_and(|byte| byte & 1 == 0);
                let mut arrival = Instant::now();
                if is_unicast && frame.get(12..ETHERNET_HEADER_LEN) == Some(&ETHERTYPE_IPV4[..]) {
                    let size = (length - ETHERNET_HEADER_LEN) as u64;
                    let current = *conditions.lock().unwrap();
                    let Some(scheduled) = queue.schedule(size, current) else {
                        continue;
                    };
                    arrival = scheduled;
                    count.fetch_add(size, Ordering::Relaxed);
                }
                let _has_ended = sender.send((arrival, frame.to_vec()));
            }
        });
    }
}

impl Drop for Uplink {
    fn drop(&mut self) {
        for (namespace, device) in &self.devices {
            output(Command::new("ip").args(["-n", namespace, "link", "del", device]));
        }
    }
}

/// The transmitter of one direction.
struct Queue {
    random: StdRng,
    /// When the packets that are waiting will have been sent.
    idle_at: Instant,
}

impl Queue {
    /// When a packet arrives at the other end; `None` if it is lost.
    fn schedule(&mut self, size: u64, conditions: Conditions) -> Option<Instant> {
        let now = Instant::now();
        let is_lost = self.random.random_range(0..100) < conditions.loss_percent;
        let is_too_large = conditions.mtu.is_some_and(|mtu| size > mtu);
        if conditions.is_down || is_lost || is_too_large || self.idle_at > now + MAX_QUEUE_TIME {
            return None;
        }
        let rate = conditions.bits_per_second;
        let micros = rate.map_or(0, |rate| size * 8_000_000 / rate);
        self.idle_at = self.idle_at.max(now) + Duration::from_micros(micros);
        Some(self.idle_at + conditions.delay)
    }
}

/// The device appears in the namespace of the thread that opens it.
fn open_tap(namespace: &Namespace, name: &str) -> File {
    let open = || {
        let target = File::open(namespace.path()).unwrap();
        move_into_link_name_space(target.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        let mut options = File::options();
        let device = options.read(true).write(true).open("/dev/net/tun").unwrap();

        let mut request = [0_u8; 40];
        request[..name.len()].copy_from_slice(name.as_bytes());
        request[16..18].copy_from_slice(&TAP_FLAGS.to_ne_bytes());
        // SAFETY: TUNSETIFF reads and writes a `struct ifreq`: 40 bytes that begin with the name and the flags.
        unsafe { ioctl(&device, Updater::<TUNSETIFF, [u8; 40]>::new(&mut request)) }.unwrap();
        device
    };
    std::thread::scope(|scope| scope.spawn(open).join().unwrap())
}
