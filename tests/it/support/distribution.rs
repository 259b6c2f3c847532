//! Debian's `docker-registry`, on the loopback interface of a namespace and behind a login.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use sampan_cri::import::oci;
use serde_json::{Value, json};

use super::machine::Ended;
use super::netns::Namespace;
use super::{attempt, eventually, image, run, tools};

pub const ADDRESS: &str = "127.0.0.1:5000";
pub const USER: &str = "owner";
pub const PASSWORD: &str = "secret";
/// The password's bcrypt hash, at the lowest cost.
const HASH: &str = "$2b$04$Ads1qcW2emF8H6D4nqZ0puiNk5pkmOdrAeoIoEcfk7HJisCIuIVdm";

pub struct Distribution<'a> {
    namespace: &'a Namespace,
    directory: PathBuf,
    /// That of the image whose one layer all pushed images have.
    config: Value,
    _process: Ended,
}

impl<'a> Distribution<'a> {
    pub fn start(namespace: &'a Namespace, directory: &Path) -> Self {
        fs::create_dir_all(directory).unwrap();
        let path = |name| directory.join(name);
        fs::write(path("htpasswd"), format!("{USER}:{HASH}\n")).unwrap();
        let settings = json!({
            "version": "0.1", "log": {"level": "error"}, "http": {"addr": ADDRESS},
            "storage": {"filesystem": {"rootdirectory": path("store")}, "delete": {"enabled": true}},
            "auth": {"htpasswd": {"realm": "test", "path": path("htpasswd")}},
        });
        fs::write(path("config.yml"), settings.to_string()).unwrap();
        let mut command = namespace.command(tools().join("bin/docker-registry").to_str().unwrap());
        command.arg("serve").arg(path("config.yml"));
        command.stdout(File::create(path("access.log")).unwrap());
        command.stderr(File::create(path("error.log")).unwrap());
        let process = Ended(command.spawn().unwrap());

        image::write(&path("base.tar"), &[]);
        run(Command::new("tar")
            .args(["-xf", "base.tar"])
            .current_dir(directory));
        let read = |name: &str| -> Value {
            serde_json::from_slice(&fs::read(directory.join(name)).unwrap()).unwrap()
        };
        let registry = Self {
            namespace,
            directory: directory.to_owned(),
            config: read(read("manifest.json")[0]["Config"].as_str().unwrap()),
            _process: process,
        };
        eventually("the registry listens", || {
            attempt(&mut registry.curl("GET", ""))
        });
        registry
    }

    /// Pushes an index with one version for this machine, which has it in `$VERSION`, and one for another platform.
    /// Returns the digest of the index.
    pub fn push(&self, name: &str, own: &str, foreign: &str) -> String {
        let (repository, tag) = name.split_once(':').unwrap();
        let layer = fs::read(self.directory.join("layer.tar")).unwrap();
        let layer = self.put_blob(repository, oci::OCI_LAYER, &layer);

        let manifests = [(oci::host_architecture(), own), ("s390x", foreign)];
        let manifests = manifests.map(|(architecture, version)| {
            let mut config = self.config.clone();
            config["architecture"] = json!(architecture);
            config["config"]["Env"] = json!(["PATH=/bin", format!("VERSION={version}")]);
            config["config"]["Cmd"] = json!(["sh", "-c", "trap exit TERM; sleep 9999 & wait"]);
            let config = self.put_blob(repository, oci::OCI_CONFIG, config.to_string().as_bytes());
            let manifest = json!({"schemaVersion": 2, "mediaType": oci::OCI_MANIFEST, "config": config, "layers": [layer]});
            let digest = oci::digest(manifest.to_string().as_bytes());
            let mut descriptor = self.put_manifest(repository, &digest, &manifest);
            descriptor["platform"] = json!({"os": "linux", "architecture": architecture});
            descriptor
        });
        let index =
            json!({"schemaVersion": 2, "mediaType": oci::OCI_INDEX, "manifests": manifests});
        let descriptor = self.put_manifest(repository, tag, &index);
        descriptor["digest"].as_str().unwrap().to_owned()
    }

    pub fn delete(&self, repository: &str, digest: &str) {
        run(&mut self.curl("DELETE", &format!("{repository}/manifests/{digest}")));
    }

    /// The lines of the access log.
    pub fn requests(&self) -> Vec<String> {
        let log = fs::read_to_string(self.directory.join("access.log")).unwrap();
        log.lines().map(str::to_owned).collect()
    }

    fn put_blob(&self, repository: &str, media_type: &str, bytes: &[u8]) -> Value {
        let digest = oci::digest(bytes);
        let mut begin = self.curl("POST", &format!("{repository}/blobs/uploads/"));
        let location = run(begin.args(["-w", "%header{location}"]));
        let (_, upload) = location.split_once("/v2/").unwrap();
        self.put(
            &format!("{upload}&digest={digest}"),
            "application/octet-stream",
            bytes,
        );
        json!({"mediaType": media_type, "digest": digest, "size": bytes.len()})
    }

    fn put_manifest(&self, repository: &str, reference: &str, manifest: &Value) -> Value {
        let text = manifest.to_string();
        let media_type = manifest["mediaType"].as_str().unwrap();
        self.put(
            &format!("{repository}/manifests/{reference}"),
            media_type,
            text.as_bytes(),
        );
        json!({"mediaType": media_type, "digest": oci::digest(text.as_bytes()), "size": text.len()})
    }

    fn put(&self, path: &str, content_type: &str, bytes: &[u8]) {
        let file = self.directory.join("upload");
        fs::write(&file, bytes).unwrap();
        run(self
            .curl("PUT", path)
            .args(["-H", &format!("content-type: {content_type}")])
            .args(["--data-binary", &format!("@{}", file.display())]));
    }

    fn curl(&self, method: &str, path: &str) -> Command {
        let mut command = self.namespace.command("curl");
        command
            .args(["-sS", "--fail-with-body", "--noproxy", "*", "-X", method])
            .args(["-u", &format!("{USER}:{PASSWORD}")])
            .arg(format!("http://{ADDRESS}/v2/{path}"));
        command
    }
}
