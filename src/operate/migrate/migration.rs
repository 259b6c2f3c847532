//! The steps of a migration, in order. Everything that can be refused is refused before the first change.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use sampan_apiserver::encryption::Rules;
use sampan_client::{Credentials, HttpsTransport};
use sampan_config::{Role, Settings};
use sampan_installer::Manager;
use sampan_installer::environment::{self, ENVIRONMENT_FILE};
use sampan_installer::manifest::DEFAULT_DATA_DIR;
use sampan_pki::{CertificateInfo, Identity};
use sampan_util::disk;

use crate::files::{
    CONFIG_DIR, Content, Files, is_file, kind_of, move_aside, read_optional, read_required,
};
use crate::images::{self, Export, Inventory};
use crate::objects::{self, Context, Plan};
use crate::options::{self, K3S_CONFIG_DIR, Options};
use crate::report::listed;
use crate::{Error, Report, Service, api, store};

/// Below the data directory. Only an interrupted migration leaves it.
const STAGING: &str = "migrate-staging";
const ARCHIVE: &str = "agent/images/from-k3s.tar";
/// The archive, containerd's copy of its layers, and the unpacked layers at about three times that.
const SPACE_PER_IMAGE_BYTE: u64 = 5;

#[derive(Debug, Default)]
pub struct Request {
    /// Sampan's; absolute.
    pub data_dir: PathBuf,
    /// Options that replace k3s's.
    pub set: Vec<(String, String)>,
    /// The first server's URL, on a machine that is to join it.
    pub join: Option<String>,
    pub skip_images: bool,
    /// The user stops k3s.
    pub no_start: bool,
}

/// What only the daemon knows.
pub struct Checks {
    /// Whether `--disable` takes this name.
    pub is_component: fn(&str) -> bool,
    /// `sampan ROLE --check`.
    pub can_start: fn(Role, Settings) -> Result<(), String>,
}

/// What this machine takes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MigrationScope {
    /// The objects and credentials, and its own node.
    Cluster,
    /// A further server: only its node.
    Server,
    Agent,
}

pub struct Migration {
    pub service: Service,
    pub report: Report,
    pub(crate) part: MigrationScope,
    pub(crate) data_dir: PathBuf,
    pub(crate) k3s_data_dir: PathBuf,
    k3s: Options,
    /// Sampan's, but with k3s's paths, which exist already.
    settings: Settings,
    node_name: Option<String>,
    plan: Plan,
    files: Files,
    images: Export,
}

impl Migration {
    /// Changes nothing.
    pub async fn inspect(request: &Request, checks: &Checks) -> Result<Self, Error> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotRoot);
        }
        let service = Service::find(Path::new("/"))?;
        let (config_file, is_named) = options::config_file(&service);
        let k3s = Options::of_k3s(
            &service,
            &sampan_config::file::read(&config_file, is_named)?,
        )?;
        let k3s_data_dir = k3s.k3s_data_dir();
        if !disk::is_dir(&k3s_data_dir)? {
            return Err(Error::NoK3s(k3s_data_dir));
        }
        let is_agent = match service.manager {
            Manager::None => !disk::is_dir(&k3s_data_dir.join("server/tls"))?,
            _ => service.role == Role::Agent,
        };
        let (role, part) = match &request.join {
            _ if is_agent => (Role::Agent, MigrationScope::Agent),
            Some(_) => (Role::Server, MigrationScope::Server),
            None => (Role::Server, MigrationScope::Cluster),
        };
        let mut report = Report::default();
        let mut own = k3s.for_sampan(role, checks.is_component, &mut report);
        let mut migration = Self {
            node_name: node_name(&k3s, &k3s_data_dir)?,
            files: Files::new(&k3s_data_dir, &request.data_dir),
            data_dir: request.data_dir.clone(),
            settings: Settings::default(),
            plan: Plan::default(),
            images: Export::default(),
            service,
            report,
            part,
            k3s_data_dir,
            k3s,
        };
        migration.check_destination()?;
        if part == MigrationScope::Cluster {
            migration.files.add_cluster(&mut migration.report)?;
            let mut report = std::mem::take(&mut migration.report);
            migration.plan = migration.read_objects(&mut report).await?;
            migration.report = report;
        }
        migration.files.add_node(&mut migration.report)?;
        migration.complete(&mut own, request)?;
        migration.check_options(&own, role, checks);
        migration.add_configuration(own)?;
        if !request.skip_images && !migration.settings.disable_agent {
            migration.read_images().await;
        }
        if !request.no_start && !migration.has_other_nodes() {
            migration
                .service
                .check_stop(&migration.k3s, &mut migration.report)?;
        }
        Ok(migration)
    }

    fn check_destination(&mut self) -> Result<(), Error> {
        let shown = self.data_dir.display();
        let real = |path: &Path| {
            path.ancestors().find_map(|above| {
                Some(
                    above
                        .canonicalize()
                        .ok()?
                        .join(path.strip_prefix(above).ok()?),
                )
            })
        };
        if real(&self.data_dir)
            .zip(real(&self.k3s_data_dir))
            .is_some_and(|(ours, theirs)| ours.starts_with(theirs))
        {
            self.report.block(format!(
                "{shown} is in k3s's data directory: choose another --data-dir"
            ));
        } else if sampan_installer::Manifest::read()?.is_some()
            || sampan_data_dir::is_running(&self.data_dir) == Some(true)
        {
            self.report.block("Sampan is installed or runs on this machine: run `sampan uninstall` first, which keeps its data");
        } else if kind_of(&self.data_dir.join("server"))?.is_some()
            || kind_of(&self.data_dir.join("agent/tls"))?.is_some()
        {
            self.report.block(format!("{shown} holds a cluster or node already: start that with `sampan install`, or move the directory aside"));
        }
        if self.data_dir == Path::new(DEFAULT_DATA_DIR)
            && self.k3s_data_dir != Options::default().k3s_data_dir()
        {
            self.report.warn(format!(
                "k3s's data-dir: Sampan uses {shown}; choose another disk with --data-dir"
            ));
        }
        Ok(())
    }

    /// Asks k3s as its administrator.
    async fn read_objects(&self, report: &mut Report) -> Result<Plan, Error> {
        let read = |name: &str| {
            let path = self.k3s_data_dir.join("server/tls").join(name);
            read_required(&path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        };
        let admin = Credentials::Certificate(Identity {
            certificate_pem: read("client-admin.crt")?,
            key_pem: read("client-admin.key")?,
        });
        let url = self.k3s.resolve(Role::Server).0.local_url();
        let transport = HttpsTransport::new(
            &url,
            Some(&read("server-ca.crt")?),
            &admin,
            "sampan-migrate",
        );
        let transport = transport.map_err(|error| Error::Api {
            path: url,
            source: Box::new(error),
        })?;
        let context = Context {
            options: &self.k3s,
            k3s_data_dir: &self.k3s_data_dir,
            skipped: &self.files.skipped_manifests()?,
            has_helm: sampan_installer::programs::find("helm", None).is_some(),
        };
        let plan = objects::plan(api::snapshot(&transport).await?, &context, report);
        report.warn(format!("renewal of {K3S_CONFIG_DIR}/k3s.yaml and its copies: they work until their certificate expires, within a year; Sampan renews its own kubeconfig"));
        Ok(plan)
    }

    /// Adds what k3s knew without an option.
    fn complete(&self, own: &mut Options, request: &Request) -> Result<(), Error> {
        own.set("node-name", self.node_name.clone());
        if self.data_dir != Path::new(DEFAULT_DATA_DIR) {
            own.set("data-dir", [self.data_dir.display().to_string()]);
        }
        let registries = format!("{K3S_CONFIG_DIR}/registries.yaml");
        if own.get("private-registry").is_none() && is_file(Path::new(&registries))? {
            own.set("private-registry", [registries]);
        }
        match self.part {
            MigrationScope::Cluster => {
                let has_peers = self.other_nodes().any(|(_, is_server)| *is_server);
                own.set("server", None);
                own.set(
                    "cluster-init",
                    (has_peers || own.is_on("cluster-init")).then(|| "true".to_owned()),
                );
            }
            MigrationScope::Server => own.set("cluster-init", None),
            MigrationScope::Agent => {}
        }
        if let Some(url) = &request.join {
            own.set("server", [url.clone()]);
        }
        for name in &self.plan.disabled {
            own.add("disable", name);
        }
        // Older versions of k3s recorded any name that a client sent.
        let san = sampan_config::options::find("tls-san");
        let is_valid = |name: &&String| {
            san.is_some_and(|option| (option.apply)(&mut Settings::default(), name).is_ok())
        };
        for name in self.plan.sans.iter().filter(is_valid) {
            own.add("tls-san", name);
        }
        own.replace(&request.set);
        Ok(())
    }

    fn check_options(&mut self, own: &Options, role: Role, checks: &Checks) {
        let (settings, mut errors) = own.resolve(role);
        if errors.is_empty() {
            // k3s has the real port.
            errors.extend(
                (checks.can_start)(
                    role,
                    Settings {
                        https_listen_port: 0,
                        ..settings.clone()
                    },
                )
                .err(),
            );
        }
        for error in errors {
            self.report.block(format!("{error} (--set NAME=VALUE changes an option for Sampan, and --set NAME= removes it)"));
        }
        for notice in &settings.notices {
            self.report.warn(notice);
        }
        self.settings = settings;
    }

    fn add_configuration(&mut self, mut own: Options) -> Result<(), Error> {
        self.files.relocate(&mut own)?;
        let path = Path::new(CONFIG_DIR).join("config.yaml");
        let names = Vec::from_iter(own.0.keys().cloned());
        self.report.carry(format!(
            "the options, into {}, unless they are named below: {}",
            path.display(),
            names.join(", ")
        ));
        self.files.planned.insert(path, Content::Text(own.render()));
        let proxies = options::environment(&self.service, &mut self.report);
        if !proxies.is_empty() {
            self.report
                .carry(format!("the proxy variables, into {ENVIRONMENT_FILE}"));
            let text = read_optional(Path::new(ENVIRONMENT_FILE))?;
            let mut all = environment::parse(&text);
            all.extend(proxies);
            self.files.planned.insert(
                ENVIRONMENT_FILE.into(),
                Content::Text(environment::update(&text, &all)),
            );
        }
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "/run is in memory")]
    async fn read_images(&mut self) {
        const SKIP: &str = "or add --skip-images to have them pulled again";
        if !Path::new(images::SOCKET).exists() {
            return self.report.warn(format!(
                "the images, because there is no {}: those that the runtime lacks are pulled again",
                images::SOCKET
            ));
        }
        let mut inventory = match Inventory::read().await {
            Ok(inventory) => inventory,
            Err(problem) => {
                return self.report.block(format!(
                    "cannot list k3s's images ({problem}): restart k3s, {SKIP}"
                ));
            }
        };
        // With the objects at hand, the containers would only add k3s's own images.
        if self.part == MigrationScope::Cluster {
            inventory.in_use.clone_from(&self.plan.images);
        }
        self.images = Export::plan(&inventory, &self.k3s_data_dir);
        self.report.warn_of(
            "the images",
            &self.images.incomplete,
            "containerd no longer has their layers; they are pulled again",
        );
        let mebibytes = self.images.bytes().div_ceil(1 << 20);
        let tags = Vec::from_iter(
            self.images
                .images
                .keys()
                .filter(|name| !name.contains('@'))
                .cloned(),
        );
        if !self.images.images.is_empty() {
            self.report.carry(format!(
                "{mebibytes} MiB of images that are in use or were imported: {}",
                listed(&tags)
            ));
        }
        let disk = self
            .data_dir
            .ancestors()
            .find_map(|above| rustix::fs::statvfs(above).ok());
        let (needed, free) = (
            mebibytes * SPACE_PER_IMAGE_BYTE,
            disk.map_or(u64::MAX, |disk| (disk.f_bavail * disk.f_frsize) >> 20),
        );
        if free < needed {
            self.report.block(format!("the images need about {needed} MiB in {}, which has {free}: free some space, choose another --data-dir, {SKIP}", self.data_dir.display()));
        }
    }

    pub(crate) fn other_nodes(&self) -> impl Iterator<Item = &(String, bool)> {
        self.plan
            .nodes
            .iter()
            .filter(|(name, _)| Some(name) != self.node_name.as_ref())
    }

    pub fn has_other_nodes(&self) -> bool {
        self.part != MigrationScope::Cluster || self.other_nodes().next().is_some()
    }

    pub(crate) fn endangered_volumes(&self) -> usize {
        self.plan.endangered_volumes
    }

    /// Where other machines reach this server.
    pub(crate) fn url(&self) -> String {
        let given = self
            .settings
            .advertise_addresses
            .iter()
            .chain(&self.settings.node_ips)
            .next()
            .copied();
        let port = self.settings.https_listen_port;
        match given.or_else(sampan_network::host_facts::node_address) {
            Some(address) => format!("https://{}", SocketAddr::new(address, port)),
            None => format!("https://THIS-MACHINE:{port}"),
        }
    }

    /// Does all that takes time or may fail, while k3s still runs.
    pub async fn stage(&mut self, say: &mut dyn FnMut(String)) -> Result<Staged, Error> {
        let lock = sampan_data_dir::lock(&self.data_dir);
        let lock =
            lock.map_err(|error| Error::file("use", &self.data_dir)(std::io::Error::other(error)))?;
        if !self.settings.disable_agent && self.settings.container_runtime_endpoint.is_none() {
            // The machine's DNS server may be one of k3s's Pods.
            sampan_installer::ensure_runtime(&self.data_dir, self.settings.default_runtime, say)?;
        }
        let staged = Staged::create(&self.data_dir, lock)?;
        if !self.images.images.is_empty() {
            say("copying the images".to_owned());
            let (partial, archive) = (
                staged.directory.join("images.tar"),
                self.data_dir.join(ARCHIVE),
            );
            self.images.write(&partial)?;
            sampan_pki::files::create_private_dir(archive.parent().unwrap_or(&archive))?;
            fs::rename(partial, &archive).map_err(Error::file("write", &archive))?;
        }
        // Not private: users read the kubeconfig there.
        disk::create_dir(Path::new(CONFIG_DIR), disk::EXECUTABLE)?;
        let mut replaced =
            Vec::from_iter(move_aside(&Path::new(CONFIG_DIR).join("config.yaml.d"))?);
        for (target, content) in &self.files.planned {
            replaced.extend(match target.strip_prefix(self.data_dir.join("server")) {
                Ok(below) => content.write(&staged.directory.join("server").join(below))?,
                Err(_) => content.write(target)?,
            });
        }
        replaced
            .iter()
            .for_each(|path| say(format!("what was replaced is kept as {}", path.display())));
        if self.part == MigrationScope::Cluster {
            say("copying the objects".to_owned());
            let rules = match &self.settings.apiserver.encryption.configuration_file {
                Some(path) => Rules::parse(&read_optional(path)?)
                    .map_err(|problem| Error::malformed(path.display(), problem))?,
                None => Rules::default(),
            };
            // Again, because the images may have taken minutes.
            self.plan.objects = Vec::new();
            self.plan = self.read_objects(&mut Report::default()).await?;
            store::write(&staged.directory.join("server"), &self.plan, rules)?;
        }
        Ok(staged)
    }
}

/// The name in the kubelet's certificate is the node's, also with `with-node-id`.
fn node_name(k3s: &Options, k3s_data_dir: &Path) -> Result<Option<String>, Error> {
    let certificate = CertificateInfo::from_pem(&read_optional(
        &k3s_data_dir.join("agent/client-kubelet.crt"),
    )?)
    .ok();
    let certified = certificate.and_then(|info| {
        info.common_name
            .strip_prefix("system:node:")
            .map(str::to_owned)
    });
    let given = k3s.get("node-name").map(str::to_lowercase);
    Ok(certified
        .or(given)
        .or_else(|| sampan_network::host_facts::node_name().ok()))
}

/// A server directory that no server reads yet. Dropping it removes it, so that the migration can be run again.
pub struct Staged {
    data_dir: PathBuf,
    directory: PathBuf,
    _lock: File,
}

impl Staged {
    fn create(data_dir: &Path, lock: File) -> Result<Self, Error> {
        let directory = data_dir.join(STAGING);
        if disk::exists(&directory)? {
            fs::remove_dir_all(&directory).map_err(Error::file("remove", &directory))?;
        }
        sampan_pki::files::create_private_dir(&directory)?;
        Ok(Self {
            data_dir: data_dir.to_owned(),
            directory,
            _lock: lock,
        })
    }

    pub fn commit(self) -> Result<(), Error> {
        let (staged, target) = (self.directory.join("server"), self.data_dir.join("server"));
        let commit = || -> std::io::Result<()> {
            let data_dir = File::open(&self.data_dir)?;
            rustix::fs::syncfs(&data_dir)?;
            if disk::exists(&staged)? {
                fs::rename(&staged, &target)?;
            }
            data_dir.sync_all()
        };
        commit().map_err(Error::file("write", &target))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.directory));
    }
}
