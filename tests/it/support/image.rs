//! Container images made from local files, as `docker save` archives.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Scratch, run, tools};

/// Programs of the test image beside busybox's applets, with the libraries they need.
const PROGRAMS: &[&str] = &["curl"];

/// Writes an archive that holds one image under several names.
pub fn write(archive: &Path, names: &[&str]) {
    write_with(archive, names, |_| {});
}

/// Copies a program, or a library that one loads, into an image with the libraries that it needs.
pub fn add_program(root: &Path, program: &Path) {
    let libraries = libraries(program);
    let placed = libraries.iter().map(|file| (&**file, loader_path(file)));
    for (file, path) in placed.chain([(program, program.to_owned())]) {
        let inside = root.join(path.strip_prefix("/").unwrap());
        if !inside.exists() {
            std::fs::create_dir_all(inside.parent().unwrap()).unwrap();
            std::fs::copy(file, inside).unwrap();
        }
    }
}

/// The directory of the machine's newest PostgreSQL, whose `bin` has its programs.
pub fn postgres_directory() -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .expect("PostgreSQL is not installed: run tests/tools/need");
    versions.map(|entry| entry.unwrap().path()).max().unwrap()
}

/// Copies PostgreSQL into an image, at the paths that it has on this machine.
pub fn add_postgres(root: &Path) {
    let directory = postgres_directory();
    for name in [
        "postgres",
        "initdb",
        "pg_ctl",
        "psql",
        "pgbench",
        "pg_amcheck",
    ] {
        add_program(root, &directory.join("bin").join(name));
    }
    for name in ["plpgsql.so", "dict_snowball.so", "amcheck.so"] {
        add_program(root, &directory.join("lib").join(name));
    }
    let shared = Path::new("/usr/share/postgresql").join(directory.file_name().unwrap());
    run(Command::new("cp")
        .args(["-rL", "--parents"])
        .arg(shared)
        .arg("/usr/share/zoneinfo/UTC")
        .arg(root));
}

/// `add` gets the image's root directory. If it creates `pg/data`, that is a `VOLUME`.
pub fn write_with(archive: &Path, names: &[&str], add: impl FnOnce(&Path)) {
    write_configured(archive, names, &[], add);
}

/// Like [`write_with`], with further `settings` of the image's configuration, such as `Healthcheck`.
pub fn write_configured(
    archive: &Path,
    names: &[&str],
    settings: &[(&str, serde_json::Value)],
    add: impl FnOnce(&Path),
) {
    let scratch = Scratch::new("img");
    let root = scratch.path().join("root");
    fill_root(&root);
    add(&root);
    let layer = scratch.path().join("layer.tar");
    run(Command::new("tar")
        .args(["--numeric-owner", "-C"])
        .arg(&root)
        .arg("-cf")
        .arg(&layer)
        .arg("."));
    let digest = sha256(&layer);
    let mut config = serde_json::json!({
        "architecture": architecture(),
        "os": "linux",
        "config": {
            "Env": ["PATH=/bin"],
            "Volumes": root.join("pg/data").exists().then(|| serde_json::json!({"/pg/data": {}})),
            "Cmd": ["/bin/sh", "-c", "hostname >/www/index.html; exec httpd -f -h /www -p 8080"],
        },
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]},
        // Archives that are written within one second would else be the same image.
        "history": [{"created_by": "sampan tests", "comment": archive.file_name().unwrap().to_str()}],
    });
    for (key, value) in settings {
        config["config"][*key] = value.clone();
    }
    let text = config.to_string();
    std::fs::write(scratch.path().join("config.json"), &text).unwrap();
    let config_name = format!("{}.json", sha256(&scratch.path().join("config.json")));
    std::fs::rename(
        scratch.path().join("config.json"),
        scratch.path().join(&config_name),
    )
    .unwrap();
    let manifest =
        serde_json::json!([{"Config": config_name, "RepoTags": names, "Layers": ["layer.tar"]}]);
    std::fs::write(scratch.path().join("manifest.json"), manifest.to_string()).unwrap();
    std::fs::create_dir_all(archive.parent().unwrap()).unwrap();
    // Under another name first: the importer watches the folder.
    let partial = archive.with_extension("partial");
    run(Command::new("tar")
        .arg("-C")
        .arg(scratch.path())
        .arg("-cf")
        .arg(&partial)
        .args(["manifest.json", &config_name, "layer.tar"]));
    std::fs::rename(partial, archive).unwrap();
}

/// Writes an archive with the image of `base` and a further layer, which holds one file.
pub fn write_derived(archive: &Path, base: &Path, file: &str, content: &str) {
    let scratch = Scratch::new("img");
    let dir = scratch.path();
    let tar = |mode: &str, archive: &Path, files: &[&str]| {
        run(Command::new("tar")
            .arg(mode)
            .arg(archive)
            .args(files)
            .current_dir(dir))
    };
    tar("-xf", base, &[]);
    let layer = dir.join("top.tar");
    std::fs::create_dir_all(dir.join(file).parent().unwrap()).unwrap();
    std::fs::write(dir.join(file), content).unwrap();
    tar("-cf", &layer, &[file]);

    let append = |name: &str, list: &str, item: String| {
        let text = std::fs::read(dir.join(name)).unwrap();
        let mut document: serde_json::Value = serde_json::from_slice(&text).unwrap();
        let list = document.pointer_mut(list).unwrap();
        list.as_array_mut().unwrap().push(item.into());
        std::fs::write(dir.join(name), document.to_string()).unwrap();
        document
    };
    let manifest = append("manifest.json", "/0/Layers", "top.tar".to_owned());
    let config = manifest[0]["Config"].as_str().unwrap();
    append(
        config,
        "/rootfs/diff_ids",
        format!("sha256:{}", sha256(&layer)),
    );
    tar(
        "-cf",
        archive,
        &["manifest.json", config, "layer.tar", "top.tar"],
    );
}

/// Rewrites an archive as an OCI layout with an index. Returns the digests of the index and of the manifest.
pub fn convert_to_oci(archive: &Path, name: &str) -> [String; 2] {
    use serde_json::{Value, json};
    let scratch = Scratch::new("oci");
    let dir = scratch.path();
    run(Command::new("tar")
        .arg("-C")
        .arg(dir)
        .arg("-xf")
        .arg(archive));
    std::fs::create_dir_all(dir.join("blobs/sha256")).unwrap();
    let blob = |file: &str, kind: &str| {
        let hash = sha256(&dir.join(file));
        let size = std::fs::copy(dir.join(file), dir.join("blobs/sha256").join(&hash)).unwrap();
        json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": format!("sha256:{hash}"), "size": size})
    };
    let document = |content: Value, kind: &str| {
        std::fs::write(dir.join("document"), content.to_string()).unwrap();
        blob("document", kind)
    };

    let saved: Value =
        serde_json::from_slice(&std::fs::read(dir.join("manifest.json")).unwrap()).unwrap();
    let config = blob(saved[0]["Config"].as_str().unwrap(), "config.v1+json");
    let layer = blob("layer.tar", "layer.v1.tar");
    let mut manifest = document(
        json!({"schemaVersion": 2, "config": config, "layers": [layer]}),
        "manifest.v1+json",
    );
    manifest["platform"] = json!({"os": "linux", "architecture": architecture()});
    let mut index = document(
        json!({"schemaVersion": 2, "manifests": [manifest]}),
        "index.v1+json",
    );
    index["annotations"] = json!({"io.containerd.image.name": name});
    let top = json!({"schemaVersion": 2, "manifests": [index]});
    std::fs::write(dir.join("index.json"), top.to_string()).unwrap();

    run(Command::new("tar")
        .arg("-C")
        .arg(dir)
        .arg("-cf")
        .arg(archive)
        .args(["index.json", "blobs"]));
    [index, manifest].map(|descriptor| descriptor["digest"].as_str().unwrap().to_owned())
}

fn fill_root(root: &Path) {
    for folder in [
        "bin", "etc", "lib", "lib64", "tmp", "www", "proc", "sys", "dev",
    ] {
        std::fs::create_dir_all(root.join(folder)).unwrap();
    }
    let busybox = tools().join("busybox/bin/busybox");
    std::fs::copy(&busybox, root.join("bin/busybox")).unwrap();
    let applets = run(Command::new(&busybox).arg("--list"));
    for applet in applets.lines().filter(|applet| *applet != "busybox") {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(applet)).unwrap();
    }
    let mut programs = vec![busybox];
    for name in PROGRAMS {
        let path = PathBuf::from(run(Command::new("which").arg(name)).trim());
        let inside = root.join("bin").join(name);
        std::fs::copy(&path, inside).unwrap();
        programs.push(path);
    }
    for library in programs
        .iter()
        .flat_map(|program| libraries(program))
        .collect::<BTreeSet<_>>()
    {
        let inside = root.join(loader_path(&library).strip_prefix("/").unwrap());
        std::fs::create_dir_all(inside.parent().unwrap()).unwrap();
        std::fs::copy(&library, inside).unwrap();
    }
    std::fs::write(root.join("etc/passwd"), "root:x:0:0:root:/:/bin/sh\n").unwrap();
    std::fs::write(root.join("etc/group"), "root:x:0:\n").unwrap();
    std::fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n").unwrap();
}

/// Where an image's loader finds a library. It has no cache of the machine's further directories.
fn loader_path(library: &Path) -> PathBuf {
    let is_standard = ["/lib", "/lib64", "/usr/lib", "/usr/lib64"]
        .iter()
        .any(|directory| library.starts_with(directory));
    if is_standard {
        return library.to_owned();
    }
    Path::new("/usr/lib").join(library.file_name().unwrap())
}

/// What `ldd` names: the shared libraries and the loader.
fn libraries(program: &Path) -> Vec<PathBuf> {
    run(Command::new("ldd").arg(program))
        .lines()
        .filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')))
        .map(PathBuf::from)
        .collect()
}

fn sha256(file: &Path) -> String {
    let text = run(Command::new("sha256sum").arg(file));
    text.split_whitespace().next().unwrap().to_owned()
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
