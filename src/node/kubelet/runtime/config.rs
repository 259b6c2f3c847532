//! containerd's configuration, in the version 2 format that 1.6 to 2.x read.

use super::binaries::{CRUN, RUNC};
use sampan_cri::import::oci;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Everything that goes into the file. Paths derive from the data directory, so two nodes never share any.
#[derive(Debug, Clone)]
pub struct ContainerdConfig {
    pub root: PathBuf,
    /// Short: sockets below it are limited to 107 bytes.
    pub state: PathBuf,
    pub socket: PathBuf,
    pub opt: PathBuf,
    pub cni_bin: PathBuf,
    pub cni_conf: PathBuf,
    pub has_standard_netns_dir: bool,
    /// `certs.d`, with one directory of mirrors and certificates per registry.
    pub registry: PathBuf,
    pub sandbox_image: String,
    pub snapshotter: String,
    pub max_concurrent_downloads: u32,
    /// Without CAP_SYS_RESOURCE scores below our own are refused by the kernel.
    pub may_lower_oom_score: bool,
    /// Handlers beside runc, with their programs.
    pub other_runtimes: Vec<(&'static str, PathBuf)>,
}

/// Plug-ins that a node never uses; each costs memory or a warning at start.
const DISABLED: [&str; 6] = [
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
    "io.containerd.snapshotter.v1.blockfile",
    "io.containerd.internal.v1.restart",
];

/// Renders the file.
pub fn render_config(config: &ContainerdConfig) -> String {
    let mut toml = Toml::default();
    toml.line("# Written by sampan at every start.");
    toml.number("version", 2);
    toml.path("root", &config.root);
    toml.path("state", &config.state);
    if config.may_lower_oom_score {
        toml.line("oom_score = -999");
    }
    let chosen = format!("io.containerd.snapshotter.v1.{}", config.snapshotter);
    let disabled: Vec<&str> = DISABLED.into_iter().filter(|id| *id != chosen).collect();
    toml.strings("disabled_plugins", &disabled);

    render_service(&mut toml, config);
    render_cri(&mut toml, config);
    render_runc(&mut toml, config);

    toml.table(&format!("{CRI}.cni"));
    toml.path("bin_dir", &config.cni_bin);
    toml.path("conf_dir", &config.cni_conf);
    toml.number("max_conf_num", 1);

    toml.table(&format!("{CRI}.registry"));
    toml.path("config_path", &config.registry);
    toml.table("timeouts");
    for (what, limit) in SHIM_TIMEOUTS {
        toml.text(&quote(&format!("io.containerd.timeout.{what}")), limit);
    }
    toml.0
}

fn render_service(toml: &mut Toml, config: &ContainerdConfig) {
    toml.table("grpc");
    toml.path("address", &config.socket);
    toml.number("max_recv_message_size", 16 << 20);
    toml.number("max_send_message_size", 16 << 20);

    toml.table("plugins.\"io.containerd.internal.v1.opt\"");
    toml.path("path", &config.opt);

    // On by default since containerd 2.0, with a socket outside our directories.
    toml.table("plugins.\"io.containerd.nri.v1.nri\"");
    toml.flag("disable", true);

    // containerd 2.1 would pull through the transfer service, which fetches only the CPU's exact platform. It would miss
    // an image for arm/v7 on arm64, or for arm/v6 on arm/v7, which the CPU runs and earlier versions pull.
    toml.table("plugins.\"io.containerd.cri.v1.images\"");
    toml.flag("use_local_image_pull", true);

    // The transfer service, which `ctr` uses, unpacks only for the snapshotters listed here.
    toml.table("[plugins.\"io.containerd.transfer.v1.local\".unpack_config]");
    toml.text("platform", &format!("linux/{}", oci::host_architecture()));
    toml.text("snapshotter", &config.snapshotter);
    toml.text("differ", "walking");
}

fn render_cri(toml: &mut Toml, config: &ContainerdConfig) {
    toml.table(CRI);
    toml.text("sandbox_image", &config.sandbox_image);
    toml.text("stream_server_address", "127.0.0.1");
    toml.text("stream_server_port", "0");
    toml.text("stream_idle_timeout", "4h0m0s");
    toml.flag("enable_unprivileged_ports", true);
    toml.flag("enable_unprivileged_icmp", true);
    toml.flag("enable_cdi", true);
    toml.flag("restrict_oom_score_adj", !config.may_lower_oom_score);
    toml.flag("tolerate_missing_hugetlb_controller", true);
    toml.flag(
        "netns_mounts_under_state_dir",
        !config.has_standard_netns_dir,
    );
    toml.number("max_concurrent_downloads", config.max_concurrent_downloads);
    toml.line("# Seconds between collections of snapshot disk usage.");
    toml.number("stats_collect_period", 60);
}

fn render_runc(toml: &mut Toml, config: &ContainerdConfig) {
    toml.table(&format!("{CRI}.containerd"));
    toml.text("snapshotter", &config.snapshotter);
    // Also where Pods get crun: the kubelet names that handler itself.
    toml.text("default_runtime_name", RUNC);
    toml.flag("discard_unpacked_layers", false);
    // Each shim resolves runc through PATH, because a package upgrade may move the executable while
    // shims run.
    let runc = (RUNC, PathBuf::from(RUNC));
    for (handler, program) in [&runc].into_iter().chain(&config.other_runtimes) {
        toml.table(&format!("{CRI}.containerd.runtimes.{handler}"));
        toml.text("runtime_type", "io.containerd.runc.v2");
        if [RUNC, CRUN].contains(handler) {
            toml.strings("pod_annotations", &[crate::shim_groups::ANNOTATION]);
        }
        toml.table(&format!("{CRI}.containerd.runtimes.{handler}.options"));
        toml.path("BinaryName", program);
        toml.path("Root", &config.state.join(handler));
        toml.flag("SystemdCgroup", false);
    }
}

const CRI: &str = "plugins.\"io.containerd.grpc.v1.cri\"";

/// containerd's shim timeouts. At startup it kills the containers of a shim that responds late, so
/// its defaults (2 and 5 s) would kill healthy containers on a small, busy machine, for example
/// during boot.
const SHIM_TIMEOUTS: &[(&str, &str)] = &[
    ("shim.load", "40s"),
    ("shim.cleanup", "20s"),
    ("task.state", "20s"),
];

/// As much of TOML's syntax as the file needs.
#[derive(Default)]
struct Toml(String);

impl Toml {
    fn line(&mut self, line: &str) {
        self.0.push_str(line);
        self.0.push('\n');
    }

    fn table(&mut self, name: &str) {
        self.line(&format!("\n[{name}]"));
    }

    fn number(&mut self, key: &str, value: u32) {
        self.line(&format!("{key} = {value}"));
    }

    fn flag(&mut self, key: &str, value: bool) {
        self.line(&format!("{key} = {value}"));
    }

    fn text(&mut self, key: &str, value: &str) {
        self.line(&format!("{key} = {}", quote(value)));
    }

    fn path(&mut self, key: &str, value: &Path) {
        self.text(key, &value.to_string_lossy());
    }

    fn strings(&mut self, key: &str, values: &[&str]) {
        let quoted: Vec<String> = values.iter().map(|value| quote(value)).collect();
        self.line(&format!("{key} = [{}]", quoted.join(", ")));
    }
}

pub(super) fn quote(value: &str) -> String {
    let mut quoted = String::from("\"");
    for character in value.chars() {
        match character {
            '"' | '\\' => {
                quoted.push('\\');
                quoted.push(character);
            }
            control if control.is_control() => {
                // Writing to a String cannot fail.
                write!(quoted, "\\u{:04X}", u32::from(control)).ok();
            }
            other => quoted.push(other),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> ContainerdConfig {
        ContainerdConfig {
            root: "/d/root".into(),
            state: "/run/s".into(),
            socket: "/run/s/c.sock".into(),
            opt: "/d/opt".into(),
            cni_bin: "/d/cni/bin".into(),
            has_standard_netns_dir: false,
            cni_conf: "/d/cni/\"conf\"".into(),
            registry: "/d/certs.d".into(),
            sandbox_image: "localhost/pause:1".to_owned(),
            snapshotter: "overlayfs".to_owned(),
            max_concurrent_downloads: 3,
            may_lower_oom_score: false,
            other_runtimes: vec![("crun", "/usr/bin/crun".into())],
        }
    }

    #[test]
    fn what_the_kernel_refuses_is_not_asked_for() {
        let text = render_config(&config());
        assert!(text.contains("restrict_oom_score_adj = true\n"));
        assert!(!text.contains("oom_score = -999"));
        let text = render_config(&ContainerdConfig {
            may_lower_oom_score: true,
            ..config()
        });
        assert!(text.contains("restrict_oom_score_adj = false\n"));
        assert!(text.contains("oom_score = -999"));
    }

    #[test]
    fn the_chosen_snapshotter_is_enabled_and_unpacked_for() {
        let text = render_config(&ContainerdConfig {
            snapshotter: "btrfs".to_owned(),
            ..config()
        });
        assert!(!text.contains("snapshotter.v1.btrfs") && text.contains("snapshotter.v1.zfs"));
        let unpack = text.split_once(".unpack_config]]\n").map(|(_, rest)| rest);
        let second_key = unpack.and_then(|table| table.lines().nth(1));
        assert_eq!(second_key, Some("snapshotter = \"btrfs\""));
    }

    #[test]
    fn images_for_a_compatible_platform_are_pulled() {
        let expected = "[plugins.\"io.containerd.cri.v1.images\"]\nuse_local_image_pull = true\n";
        assert!(render_config(&config()).contains(expected));
    }

    #[test]
    fn busy_machines_keep_their_containers() {
        let text = render_config(&config());
        assert!(text.contains("\n[timeouts]\n\"io.containerd.timeout.shim.load\" = \"40s\"\n"));
    }

    #[test]
    fn paths_are_quoted() {
        let text = render_config(&config());
        assert!(text.contains(r#"conf_dir = "/d/cni/\"conf\"""#));
        assert!(text.contains("\n[plugins.\"io.containerd.grpc.v1.cri\".cni]\nbin_dir"));
    }

    #[test]
    fn an_installed_runtime_is_a_handler() {
        assert!(
            render_config(&config())
                .contains(".runtimes.crun.options]\nBinaryName = \"/usr/bin/crun\"\n")
        );
    }
}
