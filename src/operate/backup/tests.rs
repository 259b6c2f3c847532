//! Backups of a released server's data directory, with one file damaged at a time.

#![allow(clippy::unwrap_used)]

use std::fs;

use sampan_data_dir::Scratch;
use sampan_pki::PrivateKey;

use super::*;

/// A stopped server of release 0.3.0, with a configuration file.
struct Server {
    scratch: Scratch,
    settings: Settings,
}

impl Server {
    fn new() -> Self {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-keys").unwrap();
        let data_dir = scratch.path.join("d");
        fs::create_dir(&data_dir).unwrap();
        let archive = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../tests/it/data/compat/0.3.0/single.tar.gz"
        );
        let mut tar = std::process::Command::new("tar");
        assert!(
            tar.args(["xf", archive])
                .current_dir(&data_dir)
                .status()
                .unwrap()
                .success()
        );

        let config = scratch.path.join("config.yaml");
        fs::write(&config, "debug: true\n").unwrap();
        let key = PrivateKey::generate().unwrap();
        fs::write(data_dir.join("server/tls/node-name.key"), key.pem()).unwrap();
        let settings = Settings {
            data_dir,
            node_name: Some("pi".to_owned()),
            config_files: vec![config],
            ..Settings::default()
        };
        Self { scratch, settings }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.settings.server_dir().join(name)
    }

    fn capture(&self) -> Capture {
        Capture::take(&Sources::of(&self.settings)).unwrap()
    }

    fn write(&self, capture: &Capture) -> PathBuf {
        let file = self.scratch.path.join("backup.tar.gz");
        capture.write(&file, None).unwrap();
        file
    }

    /// Returns the whole content.
    fn cut(&self, name: &str) -> Vec<u8> {
        let whole = fs::read(self.path(name)).unwrap();
        fs::write(self.path(name), &whole[..whole.len() / 2]).unwrap();
        whole
    }

    fn restore(&self, file: &Path) -> anyhow::Result<Restored> {
        Restore::prepare(file, None, &self.settings.data_dir)?.apply(true)
    }
}

/// Every read of a link to itself fails, also for root.
fn make_unreadable(path: &Path) {
    fs::remove_file(path).unwrap();
    std::os::unix::fs::symlink(path, path).unwrap();
}

#[test]
fn a_damaged_key_marks_the_backup_and_fails_its_verification() {
    let server = Server::new();
    for name in [
        "tls/server-ca.key",
        "tls/client-ca.crt",
        "tls/kubelet-ca.key",
        "tls/request-header-ca.key",
        "tls/service.key",
        "tls/node-name.key",
        "cred/encryption-keys",
        "token",
    ] {
        let whole = server.cut(name);
        for is_readable in [true, false] {
            if !is_readable {
                make_unreadable(&server.path(name));
            }
            let capture = server.capture();
            assert_eq!(
                capture.manifest.damaged_files,
                [Path::new("data/server").join(name)]
            );
            assert!(
                recorded_damage(&server.settings.data_dir)
                    .unwrap()
                    .contains(name)
            );
            let error = rehearse(&server.write(&capture), None, &server.scratch.path).unwrap_err();
            assert!(format!("{error:#}").contains(name), "{error:#}");
        }
        fs::remove_file(server.path(name)).unwrap();
        fs::write(server.path(name), whole).unwrap();
    }

    // A server issues this one again.
    server.cut("tls/client-admin.key");
    let capture = server.capture();
    assert_eq!(capture.problem(), None);
    assert_eq!(recorded_damage(&server.settings.data_dir), None);
    let verified = rehearse(&server.write(&capture), None, &server.scratch.path).unwrap();
    assert_eq!(verified.damage.len(), 1);
}

#[test]
fn a_marked_backup_is_restored_only_over_an_intact_key() {
    let server = Server::new();
    let whole = server.cut("tls/server-ca.key");
    let file = server.write(&server.capture());
    let error = server.restore(&file).unwrap_err();
    assert!(error.to_string().contains("tls/server-ca.key"), "{error}");

    fs::write(server.path("tls/server-ca.key"), &whole).unwrap();
    server.restore(&file).unwrap();
    assert_eq!(fs::read(server.path("tls/server-ca.key")).unwrap(), whole);
}

#[test]
fn a_restore_replaces_a_cut_name_key_and_nothing_if_the_configuration_is_unreadable() {
    let server = Server::new();
    let file = server.write(&server.capture());
    let whole = server.cut("tls/node-name.key");
    let name_key = || fs::read(server.path("tls/node-name.key")).unwrap();
    let config = &server.settings.config_files[0];

    make_unreadable(config);
    let error = server.restore(&file).unwrap_err();
    assert!(format!("{error:#}").contains("config.yaml"), "{error:#}");
    assert_ne!(name_key(), whole);

    fs::remove_file(config).unwrap();
    assert_eq!(
        server.restore(&file).unwrap().config,
        std::slice::from_ref(config)
    );
    assert_eq!(name_key(), whole);
}

#[test]
fn a_restore_keeps_a_newer_token_together_with_its_copy() {
    let server = Server::new();
    let read = |name: &str| fs::read_to_string(server.path(name)).unwrap();
    let old = read("token");
    fs::write(server.path("token.copy"), &old).unwrap();
    let file = server.write(&server.capture());

    let new = old.replace("::server:", "::server:changed-since");
    let cut = &new[..new.len() - 10];
    fs::write(server.path("token"), cut).unwrap();
    fs::write(server.path("token.copy"), &new).unwrap();
    server.restore(&file).unwrap();
    assert_eq!(read("token"), cut);
    assert_eq!(read("token.copy"), new);
}

#[test]
fn neither_the_clock_nor_damaged_backups_expire_the_newest_good_ones() {
    let server = Server::new();
    let directory = server.settings.backup_dir();
    // Each backup gets the name that it would have had in that year.
    let save_in = |year: u32| {
        let path = save(&mut server.capture(), &server.settings, "scheduled", 2)
            .unwrap()
            .path;
        let name = path.file_name().unwrap().to_str().unwrap();
        let (kind, _) = name.split_once("-pi-").unwrap();
        fs::rename(
            &path,
            directory.join(format!("{kind}-pi-{year}0101T000000Z.tar.gz")),
        )
        .unwrap();
    };
    let names = || {
        let paths = sampan_util::disk::list(&directory).unwrap().unwrap();
        let names = paths
            .iter()
            .map(|path| path.file_name().unwrap().to_str().unwrap());
        Vec::from_iter(names)
            .join(" ")
            .replace("0101T000000Z.tar.gz", "")
    };

    // One of an earlier release, one of another server, and one that cannot be read.
    let old = server.capture();
    for name in ["scheduled-pi-2999", "scheduled-pi-2-2000"] {
        old.write(&directory.join(format!("{name}0101T000000Z.tar.gz")), None)
            .unwrap();
    }
    fs::write(directory.join("scheduled-pi-19000101T000000Z.tar.gz"), "").unwrap();
    [2100, 2101, 1971, 1970].into_iter().for_each(save_in);
    let good = "scheduled-pi-1900 scheduled-pi-1970 scheduled-pi-1971 scheduled-pi-2-2000";
    assert_eq!(names(), good);

    server.cut("tls/server-ca.key");
    [2001, 2002, 2003].into_iter().for_each(save_in);
    assert_eq!(
        names(),
        format!("damaged-scheduled-pi-2002 damaged-scheduled-pi-2003 {good}")
    );
}
