//! How the reader of a message types our commands.

use parking_lot::RwLock;

/// That of this process. Only the command line changes it, so what a node or a controller stores is plain.
static CURRENT: RwLock<Style> = RwLock::new(Style::PLAIN);

/// What a [`Command`](crate::Command) needs in order to work as typed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Style {
    /// Whether `sampan` needs `sudo`.
    pub uses_sudo: bool,
    /// Whether `kubectl` is typed as `sampan kubectl`. Plain kubectl has no kubeconfig after an installation.
    pub wraps_kubectl: bool,
    /// The flags, with their values, that have chosen the Compose project of the running command.
    pub project_flags: Vec<(&'static str, String)>,
}

impl Style {
    /// For a user with a kubeconfig of their own, and for JSON.
    pub const PLAIN: Self = Self {
        uses_sudo: false,
        wraps_kubectl: false,
        project_flags: Vec::new(),
    };

    /// For a user on a server, where only root can read the kubeconfig. Notifications and the dashboard assume that.
    pub const SERVER: Self = Self {
        uses_sudo: true,
        wraps_kubectl: true,
        project_flags: Vec::new(),
    };

    /// The style in which this process shows commands.
    pub fn current() -> Self {
        CURRENT.read().clone()
    }

    /// Changes the style of all later messages of this process.
    pub fn update(change: impl FnOnce(&mut Self)) {
        change(&mut CURRENT.write());
    }
}
