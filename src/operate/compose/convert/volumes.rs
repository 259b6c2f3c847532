//! Reads a top-level volume, which the options of Docker's `local` driver can make a directory, a tmpfs or an export.

use std::path::Path;

use super::binds::Bind;
use super::context::Context;
use super::mounts::Source;
use crate::model::Mount;
use crate::plan::ClaimSource;

/// Returns what a mount of the volume `key` gets.
pub(super) fn source(context: &Context, key: &str, mount: &Mount) -> Option<Source> {
    let volume = context.project.volumes.get(key)?;
    if !matches!(volume.driver.as_deref(), None | Some("" | "local")) {
        context.refuse(
            &["volumes", key, "driver"],
            "not supported: Docker's volume plugins do not run here",
        );
        return None;
    }
    if volume.driver_opts.is_empty() {
        if volume.external {
            context.warn(
                &["volumes", key, "external"],
                "it belongs to this project, and other projects cannot share it",
            );
        }
        return Some(Source::Claim(ClaimSource::Named {
            docker_name: volume.name.clone(),
            external: volume.external,
        }));
    }

    let path = ["volumes", key, "driver_opts"];
    let [kind, device, options] =
        ["type", "device", "o"].map(|name| volume.driver_opts.get(name).map_or("", String::as_str));
    let has = |name| options.split(',').any(|option| option == name);
    if has("ro") && !mount.read_only {
        context.refuse(
            &path,
            "`ro` cannot be enforced here; add it to each mount of the volume",
        );
    }
    let names = options
        .split(',')
        .filter_map(|option| option.split('=').next());
    let mut ignored = Vec::from_iter(
        names.filter(|name| !["", "addr", "bind", "rbind", "ro", "rw", "size"].contains(name)),
    );

    let source = if has("bind") || has("rbind") {
        Source::Bind(Bind::new(
            &context.project.directory.join(Path::new(device)),
            mount,
        ))
    } else if kind == "tmpfs" {
        let services = context.project.services.values();
        let mounts = services.map(|service| &service.volumes);
        let is_own = |other: &Mount| other.source.as_deref() == Some(key);
        if mounts.filter(|mounts| mounts.iter().any(is_own)).count() > 1 {
            context.refuse_if_new(
                &path,
                "services cannot share a tmpfs; use a volume without `driver_opts`",
            );
        }
        // Each mount reads them.
        ignored.clear();
        Source::Memory {
            size: tmpfs_size(options),
        }
    } else if let Some(export) = nfs_export(device, options).filter(|_| kind.starts_with("nfs")) {
        let is_protected = option(options, "sec=").is_some_and(|flavor| flavor != "sys")
            || option(options, "xprtsec=").is_some_and(|policy| policy != "none");
        if is_protected {
            context.refuse_if_new(
                &path,
                "the export would be mounted without `sec` and `xprtsec`; mount it on the host, and use a bind mount",
            );
        }
        if ["noexec", "nosuid", "nodev"].into_iter().any(has) {
            context.refuse_if_new(
                &path,
                "the export would be mounted without `noexec`, `nosuid` and `nodev`; mount it on the host, and use a bind mount",
            );
        }
        export
    } else {
        context.refuse(
            &path,
            "only bind, tmpfs and nfs are supported; mount it on the host, and use a bind mount",
        );
        return None;
    };
    if !ignored.is_empty() {
        context.warn(
            &path,
            format!("ignored: the mount options {}", ignored.join(", ")),
        );
    }
    Some(source)
}

fn nfs_export(device: &str, options: &str) -> Option<Source> {
    let (host, path) = device
        .split_once(":/")
        .or_else(|| Some(("", device.strip_prefix('/')?)))?;
    let server = option(options, "addr=").unwrap_or(host);
    (!server.is_empty()).then(|| Source::Nfs {
        server: server.to_owned(),
        path: format!("/{path}"),
    })
}

/// Returns the bytes of `size=` in mount options.
pub(super) fn tmpfs_size(options: &str) -> Option<i64> {
    let size = option(options, "size=")?.to_ascii_lowercase();
    let mut units = [("k", 10), ("m", 20), ("g", 30), ("", 0)].into_iter();
    units.find_map(|(unit, shift)| {
        size.strip_suffix(unit)?
            .parse::<i64>()
            .ok()?
            .checked_mul(1 << shift)
    })
}

fn option<'a>(options: &'a str, prefix: &str) -> Option<&'a str> {
    options
        .split(',')
        .find_map(|option| option.strip_prefix(prefix))
}
