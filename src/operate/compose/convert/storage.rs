//! Writes the claims of a project and the volumes of its Pods.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sampan_kubelet::docker::volume_options::VOLUME_OPTIONS;
use sampan_message::command;
use sampan_types::keys;
use serde_json::{Value, json};

use super::binds::{self, Backing, Bind, BindLayout};
use super::context::{Context, compact, quantity};
use super::mounts::{self, ContainerMount, Source};
use super::workload::Draft;
use super::{names, placement, secrets};
use crate::plan::{Claim, ClaimSource, FileContent, LeftOut, PathKind};

/// The size of every claim, which neither a directory nor `local-path` enforces.
const NOMINAL_SIZE: &str = "1Gi";
/// The devices that every node has.
const VIRTUAL_DEVICES: [&str; 2] = ["/dev/net/tun", "/dev/fuse"];
const BLOCK_DEVICE_PREFIXES: [&str; 6] = [
    "/dev/sd",
    "/dev/sr",
    "/dev/vd",
    "/dev/mmcblk",
    "/dev/disk/",
    "/dev/mapper/",
];

/// The claims of a project, and what has none.
pub(super) struct Storage<'a> {
    context: &'a Context<'a>,
    layout: BindLayout,
    pub claims: BTreeMap<String, Claim>,
    pub left_out: BTreeMap<PathBuf, LeftOut>,
}

/// The name and the source of a Pod's volume.
type Volume = (String, Value);

impl<'a> Storage<'a> {
    pub fn new(context: &'a Context<'a>) -> Self {
        Self {
            context,
            layout: BindLayout::new(context),
            claims: BTreeMap::new(),
            left_out: BTreeMap::new(),
        }
    }

    /// Adds the volumes and mounts of all containers to a Pod.
    pub fn add_volumes(&mut self, draft: &mut Draft) {
        for member in draft.group.members.clone() {
            for mut mount in mounts::of(member) {
                let Some((name, mut volume)) = self.volume(draft, &mut mount) else {
                    continue;
                };
                if mount.is_filled
                    && (volume["persistentVolumeClaim"].is_object()
                        || volume["emptyDir"].is_object())
                {
                    draft.annotate(keys::DOCKER_FILL_VOLUMES, name.clone());
                }
                for option in &mount.options {
                    draft.annotate(VOLUME_OPTIONS, format!("{name}={option}"));
                }
                draft
                    .mounts
                    .entry(member.name.to_owned())
                    .or_default()
                    .push(json!({
                        "name": name,
                        "mountPath": mount.target,
                        "subPath": mount.sub_path.filter(|path| !path.is_empty()),
                        "readOnly": mount.read_only.then_some(true),
                        "mountPropagation": mount.propagation,
                    }));
                volume["name"] = json!(name);
                draft.volumes.insert(name, volume);
            }
        }
    }

    fn volume(&mut self, draft: &mut Draft, mount: &mut ContainerMount) -> Option<Volume> {
        let source = match mount.source.clone() {
            Source::Claim(ClaimSource::Anonymous { .. }) if mount.service().replicas() > 1 => {
                mount.refuse_if_new(format!(
                    "each replica's volume at {} would be lost at `stop` and `restart`; mount a named volume or a tmpfs there",
                    mount.target
                ));
                json!({"emptyDir": {}})
            }
            Source::Claim(source) => return Some(self.claim(draft, mount, source)),
            Source::Bind(bind) => return self.bind(draft, mount, &bind),
            Source::Device(path) => return Some(device(draft, mount, &path)),
            Source::File(file) => return Some(copy(draft, mount, &[file])),
            Source::Image(image) => {
                json!({"image": {"reference": image, "pullPolicy": "IfNotPresent"}})
            }
            Source::Memory { size } => {
                json!({"emptyDir": {"medium": "Memory", "sizeLimit": size.filter(|size| *size > 0).map(quantity)}})
            }
            Source::Nfs { server, path } => {
                draft.is_stateful |= !mount.read_only;
                self.leave_out(format!("{server}:{path}").into(), "it is on an NFS server");
                json!({"nfs": {"server": server, "path": path}})
            }
        };
        Some((private_name(mount), source))
    }

    fn bind(
        &mut self,
        draft: &mut Draft,
        mount: &mut ContainerMount,
        bind: &Bind,
    ) -> Option<Volume> {
        let context = self.context;
        let shown = bind.path.display();
        if bind.is_time_zone() {
            return time_zone(mount, bind);
        }
        if binds::is_docker_socket(&bind.path) || binds::is_docker_socket(Path::new(&mount.target))
        {
            let advice = mount.service().how_to_leave_out();
            mount.refuse(format!("the Docker socket is not supported. {advice}"));
        } else if context.options.home_node.is_none() {
            mount.refuse(format!("name the machine that has {shown} with --node"));
        }
        let is_claimed = bind
            .path
            .ancestors()
            .any(|path| self.layout.existing.contains(path));
        if bind.kind(context) == Some(PathKind::Missing) && !bind.creates_path && !is_claimed {
            mount.refuse(format!("{shown} does not exist"));
        }
        if bind.kind(context) == Some(PathKind::Missing)
            && context.facts.data_files.contains(&bind.path)
        {
            mount.refuse(format!(
                "the file {shown} is gone. `{}` brings it back; to start without its data, create an empty one",
                command!("sampan volume restore {} -n {}", binds::claim_name(&bind.path), context.namespace)
            ));
        }
        let inner = self
            .layout
            .existing
            .iter()
            .find(|root| root.starts_with(&bind.path) && **root != bind.path);
        if let Some(inner) =
            inner.filter(|_| context.options.replicated && !bind.is_system(context))
        {
            mount.warn(format!(
                "if {} has been replicated, this mount shows its outdated original",
                inner.display()
            ));
        }

        Some(match self.layout.backing(context, bind) {
            Backing::Claim(root) => {
                // Only a directory can be replicated.
                if !context.options.replicated || is_file(context, &root) {
                    draft.pins.insert(format!("mounts {shown}"));
                }
                if bind.is_left_out(context) {
                    mount.warn(format!("{shown} stays part of the claim {}, whose annotations say what is backed up", binds::claim_name(&root)));
                }
                let mut below = bind.path.strip_prefix(&root).ok()?.to_owned();
                below.extend(&mount.sub_path);
                mount.sub_path = Some(below.to_string_lossy().into_owned());
                self.claim(draft, mount, ClaimSource::Bind { path: root })
            }
            Backing::Copy(files) => {
                mount.warn(format!(
                    "{shown} is copied into a Secret, so a change needs another `up`"
                ));
                copy(draft, mount, files)
            }
            Backing::Host(reason) => self.host_path(draft, bind, reason),
        })
    }

    fn host_path(&mut self, draft: &mut Draft, bind: &Bind, reason: &'static str) -> Volume {
        let kind = bind.kind(self.context);
        let is_written_file = bind.is_written && kind == Some(PathKind::File);
        let note = if is_written_file {
            ", a file without `:ro`"
        } else {
            ""
        };
        draft
            .pins
            .insert(format!("mounts {}{note}", bind.path.display()));
        draft.is_stateful |= bind.is_written;
        if !bind.is_system(self.context) {
            draft.host_paths.push(bind.path.clone());
        }
        self.leave_out(bind.path.clone(), reason);

        let kind = match kind {
            Some(PathKind::Directory | PathKind::Missing) if bind.creates_path => {
                Some("DirectoryOrCreate")
            }
            Some(PathKind::Directory) => Some("Directory"),
            Some(PathKind::File) => Some("File"),
            _ => None,
        };
        (
            binds::claim_name(&bind.path),
            json!({"hostPath": {"path": bind.path.to_string_lossy(), "type": kind}}),
        )
    }

    fn leave_out(&mut self, path: PathBuf, reason: &'static str) {
        self.left_out.insert(path.clone(), LeftOut { path, reason });
    }

    fn claim(&mut self, draft: &mut Draft, mount: &ContainerMount, source: ClaimSource) -> Volume {
        let creates_path = matches!(&mount.source, Source::Bind(bind) if bind.creates_path);
        let claim = new_claim(self.context, source, creates_path);
        let name = claim.name.clone();
        let origin = claim.object["metadata"]["annotations"][keys::COMPOSE_SOURCE].clone();
        let planned = self.claims.entry(name.clone()).or_insert(claim);
        let mut existing = self.context.existing_claims();
        if planned.object["metadata"]["annotations"][keys::COMPOSE_SOURCE] != origin
            || existing
                .any(|(other, source)| *other == name && !source.is_empty() && origin != *source)
        {
            mount.refuse(format!(
                "the claim {name} belongs to another volume; rename one of them"
            ));
        }

        draft.is_stateful |= !mount.read_only;
        draft.claims.insert(name.clone());
        (
            name.clone(),
            json!({"persistentVolumeClaim": {"claimName": name}}),
        )
    }
}

fn new_claim(context: &Context, source: ClaimSource, creates_path: bool) -> Claim {
    let (name, kind, origin) = match &source {
        ClaimSource::Named { docker_name, .. } => {
            let key = docker_name.strip_prefix(&format!("{}_", context.project.name));
            (
                names::label(key.unwrap_or(docker_name)),
                "named",
                docker_name.clone(),
            )
        }
        ClaimSource::Anonymous { service, target } => (
            mounts::anonymous_name(service, target),
            "anonymous",
            target.clone(),
        ),
        ClaimSource::Bind { path } => (
            binds::claim_name(path),
            "bind",
            path.to_string_lossy().into_owned(),
        ),
    };
    let mut object = context.object("PersistentVolumeClaim", &name);
    object["metadata"]["labels"][keys::COMPOSE_VOLUME] = json!(kind);
    object["metadata"]["annotations"][keys::COMPOSE_SOURCE] = json!(origin);
    object["spec"] = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": NOMINAL_SIZE}},
        "storageClassName": "local-path",
    });

    let mut volume = None;
    if let ClaimSource::Bind { path } = &source {
        let volume = volume.insert(static_volume(context, &name, path, creates_path));
        object["spec"]["storageClassName"] = json!("");
        object["spec"]["volumeName"] = volume["metadata"]["name"].clone();
    }
    Claim {
        name,
        source,
        volume,
        object,
        replicate: false,
    }
}

fn is_file(context: &Context, path: &Path) -> bool {
    context.facts.data_files.contains(path)
        || context.facts.paths.get(path) == Some(&PathKind::File)
}

/// Returns the PersistentVolume that brings a directory or file of the home node into the backups.
fn static_volume(context: &Context, claim: &str, path: &Path, creates_path: bool) -> Value {
    let excluded = context
        .options
        .left_out
        .iter()
        .filter_map(|left_out| left_out.strip_prefix(path).ok());
    let excluded = Vec::from_iter(excluded.map(|below| format!("/{}", below.display())));
    let mut volume = context.cluster_object(
        "PersistentVolume",
        &format!("{}--{claim}", context.namespace),
    );
    volume["metadata"]["annotations"] = json!({
        keys::BACKUP: "true",
        keys::BACKUP_EXCLUDE: (!excluded.is_empty()).then(|| excluded.join("\n")),
    });
    let kind = if is_file(context, path) {
        "File"
    } else if creates_path {
        "DirectoryOrCreate"
    } else {
        "Directory"
    };
    volume["spec"] = json!({
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": NOMINAL_SIZE},
        "claimRef": {"namespace": context.namespace, "name": claim},
        "hostPath": {
            "path": path.to_string_lossy(),
            "type": kind,
        },
        "nodeAffinity": {"required": {"nodeSelectorTerms": [placement::home_term(context)]}},
        "persistentVolumeReclaimPolicy": "Retain",
    });
    compact(volume)
}

/// Returns the name of a volume that only this mount uses.
fn private_name(mount: &ContainerMount) -> String {
    let file_name = mount.target.rsplit('/').next().unwrap_or_default();
    names::hashed(
        file_name,
        &format!("{}:{}", mount.service().name, mount.target),
    )
}

/// Mounts the time zone of whichever node runs the Pod.
fn time_zone(mount: &mut ContainerMount, bind: &Bind) -> Option<Volume> {
    if matches!(
        bind.kind(mount.service().context),
        Some(PathKind::Missing | PathKind::Directory)
    ) {
        mount.warn(format!(
            "ignored: the host has no file {}",
            bind.path.display()
        ));
        return None;
    }
    if !mount.read_only {
        mount.warn("the host's time zone is mounted read-only");
        mount.read_only = true;
    }
    let source = json!({"hostPath": {"path": bind.path.to_string_lossy(), "type": "FileOrCreate"}});
    Some((binds::claim_name(&bind.path), source))
}

fn device(draft: &mut Draft, mount: &ContainerMount, path: &Path) -> Volume {
    let name = private_name(mount);
    let path = path.to_string_lossy();
    let is_nvme_disk = path
        .strip_prefix("/dev/nvme")
        .is_some_and(|rest| rest.contains('n'));
    let has_disks = path == "/dev"
        || is_nvme_disk
        || BLOCK_DEVICE_PREFIXES
            .iter()
            .any(|prefix| path.starts_with(prefix));
    if !has_disks {
        draft.annotate(keys::DEVICES, name.clone());
    } else if !mount.service().privileged {
        mount.refuse("a block device needs `privileged`");
    }

    if !VIRTUAL_DEVICES.contains(&path.as_ref()) {
        draft.pins.insert(format!("uses the device {path}"));
    }
    draft.is_stateful = true;
    (name, json!({"hostPath": {"path": path}}))
}

/// Puts a file, or the files of a directory, into a Secret of their own.
fn copy(draft: &mut Draft, mount: &mut ContainerMount, files: &[FileContent]) -> Volume {
    let name = private_name(mount);
    let mut data = BTreeMap::new();
    let mut items = Vec::new();
    for file in files {
        let mut path = file.relative_path.as_str();
        if path.is_empty() {
            path = "content";
            mount.sub_path = Some(path.to_owned());
        }
        items.push(json!({"key": secrets::key_for(path), "path": path, "mode": file.mode & 0o777}));
        data.insert(secrets::key_for(path), file.bytes.clone());
    }
    mount.read_only = true;

    let secret_name = format!("{}--{name}", draft.group.name);
    if !draft.volumes.contains_key(&name) {
        draft.supporting.push(secrets::secret(
            mount.service(),
            draft.group.object("Secret", &secret_name),
            &data,
        ));
    }
    (
        name,
        json!({"secret": {"secretName": secret_name, "items": items}}),
    )
}
