//! Clock, back-off, supervised tasks, shutdown and metrics: utilities for every layer, independent of Kubernetes.

pub mod allocator;
pub mod backoff;
pub mod chain;
pub mod checked;
pub mod clock;
pub mod disk;
pub mod file;
pub mod file_system;
pub mod fstab;
pub mod inbox;
pub mod inotify;
pub mod interner;
pub mod listeners;
pub mod lru;
pub mod memory;
pub mod metrics;
pub mod mountinfo;
pub mod part;
pub mod resolv_conf;
pub mod shutdown;
pub mod task;
pub mod text;
pub mod watchdog;

pub use backoff::Backoff;
pub use chain::chain;
pub use checked::HealthCheckMetrics;
pub use clock::Clock;
pub use inbox::Inbox;
pub use part::ComponentSupervisor;
pub use sampan_duration as duration;
pub use sampan_encoding as encoding;
pub use shutdown::Shutdown;
