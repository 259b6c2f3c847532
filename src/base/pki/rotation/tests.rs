#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use serde_json::json;

use super::*;
use crate::authority::is_signed_by;
use crate::server::serving_key_pin;
use crate::{LeafSpec, ServerNames, ServerPki, chain};

/// A server's directory, with its `tls`.
struct Server(PathBuf);

impl Server {
    fn empty(name: &str) -> Self {
        let name = format!("sampan-rotation-{name}-{}", std::process::id());
        let dir = std::env::temp_dir().join(name).join("tls");
        fs::create_dir_all(&dir).unwrap();
        Self(dir)
    }

    fn new(name: &str) -> Self {
        let server = Self::empty(name);
        server.start();
        Authority::ensure(&server.0, PEER_CA, "peers", SystemTime::now()).unwrap();
        server
    }

    fn copy(&self, name: &str) -> Self {
        let copy = Self::empty(name);
        for entry in fs::read_dir(&self.0).unwrap().flatten() {
            fs::copy(entry.path(), copy.0.join(entry.file_name())).unwrap();
        }
        copy
    }

    fn start(&self) -> ServerPki {
        ServerPki::ensure(&self.0, &ServerNames::default(), SystemTime::now()).unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.join(name)).unwrap()
    }

    fn begin(&self, generation: u32) -> Rotation {
        let custom = CustomKeys::default();
        Rotation::begin(&self.0, generation, &custom, SystemTime::now()).unwrap()
    }

    fn rotate(&self, generation: u32) {
        let mut record = self.begin(generation);
        for _ in 0..4 {
            record.adopt(&self.0).unwrap();
            record = record.advanced();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        fs::remove_dir_all(self.0.parent().unwrap()).unwrap();
    }
}

#[test]
fn each_phase_signs_with_and_trusts_the_right_keys() {
    let server = Server::new("phases");
    let (old, old_pin) = (server.start(), serving_key_pin(&server.0).unwrap());
    let old_token = old.token_signer.sign(&json!({})).unwrap();
    let old_files = Vec::from_iter(file_names().map(|name| (server.read(&name), name)));
    let mut record = server.begin(1);
    for (signs_old, trusts_old, count) in [
        (true, true, 2),
        (false, true, 2),
        (false, false, 1),
        (false, false, 1),
    ] {
        record.adopt(&server.0).unwrap();
        let pki = server.start();
        assert_eq!(pki.stage.as_ref(), Some(&record.stage));
        for (text, name) in &old_files {
            assert_eq!(server.read(name) == *text, signs_old, "{name}");
        }
        assert_eq!(serving_key_pin(&server.0).unwrap() == old_pin, signs_old);
        assert!(is_signed_by(
            &pki.admin.certificate_pem,
            pki.client_ca.certificate_pem()
        ));
        assert_eq!(pki.token_verifier.verify(&old_token).is_ok(), trusts_old);
        for (bundle, old) in [
            (pki.trusted.server_bundle(), &old.server_ca),
            (pki.trusted.client.clone(), &old.client_ca),
            (pki.trusted.request_header.clone(), &old.request_header_ca),
            (
                pki.kubelet_authorities(SystemTime::now()).unwrap(),
                &old.kubelet_ca,
            ),
        ] {
            assert_eq!(bundle.contains(old.certificate_pem()), trusts_old);
            assert_eq!(bundle.matches("BEGIN").count(), count);
        }
        let sent = pki.serving.certificate_pem.matches("BEGIN").count();
        assert_eq!(sent, if signs_old { 1 } else { 2 });
        record = record.advanced();
    }
    assert!(!server.read(FILE).contains("PRIVATE KEY"));
    for (text, name) in &old_files {
        let aside = record.replaced_dir(&server.0).join(name);
        assert_eq!(fs::read_to_string(&aside).unwrap(), *text);
        assert_eq!(
            fs::metadata(aside).unwrap().permissions().mode() & 0o777,
            PRIVATE
        );
    }
}

#[test]
fn a_crash_between_two_files_is_repaired_and_no_stage_is_undone() {
    let server = Server::new("crash");
    let trust = server.begin(1);
    let reissue = trust.clone().advanced();
    fs::write(server.0.join(FILE), reissue.encode()).unwrap();
    fs::write(
        server.0.join("client-ca.key"),
        &reissue.new["client-ca.key"],
    )
    .unwrap();
    assert_eq!(
        server.start().client_ca.certificate_pem(),
        reissue.new["client-ca.crt"]
    );
    trust.adopt(&server.0).unwrap();
    assert_eq!(server.start().stage, Some(reissue.stage));
}

#[test]
fn a_witness_gets_only_the_peer_ca() {
    let (server, witness) = (Server::new("server"), Server::empty("witness"));
    let record = server.begin(1).advanced().for_witness();
    assert_eq!(record.encode().matches("BEGIN PRIVATE KEY").count(), 2);
    record.adopt(&witness.0).unwrap();
    assert_eq!(witness.read("peer-ca.key"), record.new["peer-ca.key"]);
    assert_eq!(fs::read_dir(&witness.0).unwrap().count(), 3);
}

#[test]
fn a_restore_keeps_the_keys_of_a_later_rotation_of_the_same_cluster() {
    let (server, other) = (Server::new("current"), Server::new("other"));
    let before = server.copy("before");
    assert_eq!(
        carry_over(&server.0, &before.0).unwrap(),
        RestoredKeys::OfBackup
    );
    server.begin(1).adopt(&server.0).unwrap();
    let during = server.copy("during");
    server.rotate(2);
    for backup in [&before, &during] {
        assert_eq!(
            carry_over(&backup.0, &server.0).unwrap(),
            RestoredKeys::OfBackup
        );
        assert_eq!(
            carry_over(&server.0, &backup.0).unwrap(),
            RestoredKeys::OfLaterRotation
        );
        assert_eq!(backup.start().trusted, server.start().trusted);
        assert_eq!(backup.read(SERVICE_KEY), server.read(SERVICE_KEY));
    }
    assert_eq!(
        carry_over(&server.0, &other.0).unwrap(),
        RestoredKeys::OfBackup
    );
    other.rotate(1);
    assert_eq!(
        carry_over(&server.0, &other.0).unwrap(),
        RestoredKeys::OfBackup
    );
}

#[test]
fn a_restore_reports_a_later_rotation_that_is_damaged() {
    let server = Server::new("damaged-rotation");
    let backup = server.copy("before-damage");
    server.rotate(1);
    for name in [SERVICE_KEY, FILE] {
        fs::write(server.0.join(name), "damaged").unwrap();
        let keys = carry_over(&server.0, &backup.0).unwrap();
        assert_eq!(keys, RestoredKeys::PossiblyRetired, "{name}");
    }
}

#[test]
fn a_root_above_the_client_ca_is_not_trusted() {
    let create = |name| Authority::create(name, SystemTime::now()).unwrap();
    let (root, issuing, extra) = (create("root"), create("issuing"), create("extra"));
    let (signed, extra) = (root.cross_sign(&issuing).unwrap(), extra.certificate_pem());
    let file = format!("{signed}{}{extra}", root.certificate_pem());
    assert_eq!(chain::anchors(&file).unwrap(), format!("{signed}{extra}"));
    assert_eq!(chain::intermediates(&file).unwrap(), signed);
    assert_eq!(chain::intermediates(extra).unwrap(), "");
}

#[test]
fn custom_cas_are_checked_before_anything_changes() {
    let (server, now) = (Server::new("custom"), SystemTime::now());
    let create = |at| Authority::create("own", at).unwrap();
    let (own, other) = (create(now), create(now));
    let expired = create(now - Duration::from_secs(11 * 365 * 86_400));
    let leaf = own.issue(&LeafSpec::default(), now).unwrap();
    let (certificate, key) = (own.certificate_pem(), own.key_pem());
    let begin = |files: &[(&str, &str)]| {
        let given = Server::empty("given");
        for (name, text) in files {
            fs::write(given.0.join(name), text).unwrap();
        }
        Rotation::begin(&server.0, 1, &CustomKeys::read(&given.0, now)?, now)
    };
    let client = |certificate, key| vec![("client-ca.crt", certificate), ("client-ca.key", key)];
    let current = [server.read("client-ca.crt"), server.read("client-ca.key")];
    let under_current = format!("{certificate}{}", current[0]);
    let twice = [("server-ca.crt", certificate), ("server-ca.key", key)];
    for (files, expected) in [
        (vec![("ca.crt", certificate)], "it holds no"),
        (
            vec![("client-ca.crt", certificate)],
            "client-ca.key: it is missing",
        ),
        (client(certificate, "text"), "unencrypted"),
        (client("text", key), "no certificate"),
        (client(certificate, other.key_pem()), "does not match"),
        (client(&leaf.certificate_pem, &leaf.key_pem), "no CA"),
        (
            client(expired.certificate_pem(), expired.key_pem()),
            "expired",
        ),
        (
            client(&current[0], &current[1]),
            "the current client-ca.key",
        ),
        (client(&under_current, key), "the current client-ca.key"),
        (
            [client(certificate, key), twice.into()].concat(),
            "key of its own",
        ),
    ] {
        let error = begin(&files).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let as_saved = format!("\u{feff}subject=own\n{certificate}{key}").replace('\n', "\r\n");
    let record = begin(&client(&as_saved, key)).unwrap();
    assert_eq!(record.new["client-ca.crt"], certificate);
}

#[test]
fn a_key_is_neither_published_nor_overwritten_at_the_first_start() {
    let server = Server::empty("first");
    let own = Authority::create("own", SystemTime::now()).unwrap();
    let combined = format!("{}{}", own.certificate_pem(), own.key_pem());
    fs::write(server.0.join("server-ca.crt"), combined).unwrap();
    for name in ["server-ca.key", "client-ca.key"] {
        fs::write(server.0.join(name), own.key_pem()).unwrap();
    }
    assert_eq!(
        server.start().trusted.server_bundle(),
        own.certificate_pem()
    );
    assert_eq!(server.read("client-ca.key.replaced"), own.key_pem());
}

/// Frozen; its keys are public.
const FORMAT_1: &str = include_str!("format-1.json");

#[test]
fn format_1_opens() {
    let server = Server::empty("format");
    fs::write(server.0.join(FILE), FORMAT_1).unwrap();
    let pki = server.start();
    let stage = pki.stage.unwrap();
    assert_eq!((stage.generation, stage.phase), (1, Phase::Reissue));
    let frozen: serde_json::Value = serde_json::from_str(FORMAT_1).unwrap();
    for name in file_names() {
        assert_eq!(server.read(&name), frozen["new"][&name], "{name}");
    }
    assert!(
        pki.trusted
            .client
            .contains(frozen["old"]["client-ca.crt"].as_str().unwrap())
    );
    assert!(
        pki.serving
            .certificate_pem
            .contains(frozen["crossCertificates"][0].as_str().unwrap())
    );
    for (text, expected) in [
        (
            FORMAT_1.replace("\"format\": 1", "\"format\": 2"),
            "newer release",
        ),
        (FORMAT_1.replace(&stage.id, "../x"), "hexadecimal"),
        (FORMAT_1.replace("peer-ca.key", "peer-ca.kex"), "only one"),
        (FORMAT_1.lines().take(9).collect(), "damaged"),
    ] {
        let error = Rotation::decode(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
