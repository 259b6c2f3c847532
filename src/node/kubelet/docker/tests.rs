#![allow(clippy::unwrap_used)]

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, symlink};

use rustix::fs::{CWD, FileType, Mode, XattrFlags};
use sampan_cri::runtime::v1::{ContainerConfig, LinuxContainerConfig};
use sampan_types::keys::{DOCKER_FILL_VOLUMES, DOCKER_GROUP_ADD, DOCKER_USER};
use serde_json::{Value, json};

use super::image_root::ImageRoot;
use super::*;
use crate::config::security::{Profiles, container_context};
use crate::fixture::pod_of;
use crate::volumes::MountedVolume;

/// A temporary directory with `image/data` and `volume`.
struct Scratch(PathBuf);

impl Scratch {
    /// Each file holds its own path.
    fn with(files: &[&str]) -> Self {
        let scratch =
            Self(std::env::temp_dir().join(format!("sampan-docker-{}", rand::random::<u64>())));
        for directory in ["image/data", "volume"] {
            fs::create_dir_all(scratch.path(directory)).unwrap();
        }
        for file in files {
            scratch.write(file, file);
        }
        scratch
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.join(path)
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    fn stat(&self, path: &str) -> fs::Metadata {
        fs::symlink_metadata(self.path(path)).unwrap()
    }

    fn chmod(&self, path: &str, mode: u32) {
        fs::set_permissions(self.path(path), Permissions::from_mode(mode)).unwrap();
    }

    fn list(&self, path: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(path)).unwrap();
        let mut names =
            Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
        names.sort();
        names
    }

    fn image(&self) -> ImageRoot {
        ImageRoot(File::open(self.path("image")).unwrap())
    }

    fn fill(&self) -> Result<(), Error> {
        self.fill_mounts("persistentVolumeClaim", false, &[("/data", "")])
    }

    /// `mounts` are pairs of `mountPath` and `subPath`.
    fn fill_mounts(
        &self,
        kind: &str,
        read_only: bool,
        mounts: &[(&str, &str)],
    ) -> Result<(), Error> {
        let mounts = mounts.iter().map(
            |(path, sub)| json!({"name": "v", "mountPath": path, "subPath": sub, "readOnly": true}),
        );
        let mut pod = pod_of(json!({"volumes": [{"name": "v", kind: {}}],
            "containers": [{"name": "a", "volumeMounts": Vec::from_iter(mounts)}]}));
        pod.metadata.annotations = Some([(DOCKER_FILL_VOLUMES.into(), "v".into())].into());
        let volume = MountedVolume {
            path: self.path("volume"),
            read_only,
            ..MountedVolume::default()
        };

        let container = &pod::spec(&pod).containers[0];
        let mut targets = fill::targets(
            &pod,
            container,
            &[("v".into(), volume)].into(),
            &Environment::default(),
        )?;
        targets.retain(FillTarget::may_need_filling);
        targets
            .iter()
            .try_for_each(|target| target.fill(&self.image(), None))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

#[test]
fn a_fill_keeps_modes_times_links_and_xattrs() {
    let scratch = Scratch::with(&["image/data/bin/tool", "volume/lost+found/1"]);
    let tool = scratch.path("image/data/bin/tool");
    fs::hard_link(&tool, scratch.path("image/data/hard")).unwrap();
    symlink("bin/tool", scratch.path("image/data/soft")).unwrap();
    rustix::fs::mknodat(
        CWD,
        scratch.path("image/data/pipe"),
        FileType::Fifo,
        Mode::RWXU,
        0,
    )
    .unwrap();
    File::open(&tool)
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH)
        .unwrap();
    for (path, mode) in [("image/data", 0o2750), ("image/data/hard", 0o4711)] {
        scratch.chmod(path, mode);
        rustix::fs::setxattr(scratch.path(path), "user.test", b"x", XattrFlags::empty()).unwrap();
    }
    scratch.fill().unwrap();

    assert_eq!(
        scratch.list("volume"),
        ["bin", "hard", "lost+found", "pipe", "soft"]
    );
    assert_eq!(scratch.read("volume/soft"), "image/data/bin/tool");
    assert!(scratch.stat("volume/soft").is_symlink());
    assert!(scratch.stat("volume/pipe").file_type().is_fifo());
    assert_eq!(scratch.stat("volume/hard").nlink(), 2);
    assert_eq!(scratch.stat("volume/hard").mtime(), 0);
    for (path, mode) in [("volume", 0o2750), ("volume/hard", 0o4711)] {
        assert_eq!(scratch.stat(path).mode() & 0o7777, mode);
        assert_eq!(
            rustix::fs::getxattr(scratch.path(path), "user.test", &mut [0_u8; 8]),
            Ok(1)
        );
    }
}

#[test]
fn a_volume_is_filled_once_and_never_if_it_has_data() {
    let scratch = Scratch::with(&["image/data/a", "volume/.mine"]);
    scratch.chmod("volume", 0o701);
    scratch.fill().unwrap();
    assert_eq!(scratch.list("volume"), [".mine"]);
    assert_eq!(scratch.stat("volume").mode() & 0o777, 0o701);

    fs::remove_file(scratch.path("volume/.mine")).unwrap();
    scratch.fill().unwrap();
    fs::remove_file(scratch.path("volume/a")).unwrap();
    scratch.fill().unwrap();
    assert!(scratch.list("volume").is_empty());
}

#[test]
fn an_empty_directory_gives_its_mode_and_leaves_the_files_to_another_image() {
    let scratch = Scratch::with(&[]);
    scratch.chmod("image/data", 0o710);
    scratch.fill().unwrap();
    assert!(scratch.list("volume").is_empty());
    assert_eq!(scratch.stat("volume").mode() & 0o777, 0o710);

    scratch.write("image/data/a", "");
    scratch.fill().unwrap();
    assert_eq!(scratch.list("volume"), ["a"]);
}

#[test]
fn what_a_power_cut_leaves_in_format_1_is_discarded_or_finished() {
    let scratch = Scratch::with(&[
        "image/data/a",
        "volume/.sampan-fill.v1.partial-0/content/torn",
    ]);
    scratch.fill().unwrap();
    assert_eq!(scratch.list("volume"), ["a"]);

    let scratch = Scratch::with(&[
        "image/data/newer",
        "volume/moved",
        "volume/written",
        "volume/.sampan-fill.v1/content/waiting",
        "volume/.sampan-fill.v1/content/written",
    ]);
    scratch.chmod("volume/.sampan-fill.v1/content", 0o710);
    scratch.fill().unwrap();
    assert_eq!(scratch.list("volume"), ["moved", "waiting", "written"]);
    assert_eq!(scratch.read("volume/written"), "volume/written");
    assert_eq!(scratch.stat("volume").mode() & 0o777, 0o710);
}

#[test]
fn each_of_several_pods_at_once_sees_all_files() {
    let scratch = Scratch::with(&[]);
    for index in 0..200 {
        scratch.write(&format!("image/data/{index}"), "");
    }
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                scratch.fill().unwrap();
                assert_eq!(scratch.list("volume"), scratch.list("image/data"));
            });
        }
    });
}

#[test]
fn symlinks_leave_neither_the_image_nor_the_volume() {
    let scratch = Scratch::with(&["image/data/a", "outside/content/private"]);
    symlink("../outside", scratch.path("image/up")).unwrap();
    symlink(scratch.path("outside"), scratch.path("image/out")).unwrap();
    symlink("/data", scratch.path("image/in")).unwrap();
    scratch
        .fill_mounts("emptyDir", false, &[("/up", ""), ("/out", ""), ("/in", "")])
        .unwrap();
    assert_eq!(scratch.list("volume"), ["a"]);

    symlink("../outside", scratch.path("volume/.sampan-fill.v1")).unwrap();
    scratch.fill().unwrap();
    assert!(
        scratch
            .fill_mounts("emptyDir", false, &[("/data", ".sampan-fill.v1/new")])
            .is_err()
    );
    assert_eq!(scratch.list("outside"), ["content"]);
    assert_eq!(scratch.list("outside/content"), ["private"]);
}

#[test]
fn a_sub_path_is_filled_after_the_directory_above_it() {
    let scratch = Scratch::with(&["image/data/a", "image/etc/b"]);
    scratch
        .fill_mounts(
            "emptyDir",
            false,
            &[("/etc", "x/y"), ("/etc/b", "a"), ("/data", "")],
        )
        .unwrap();
    assert_eq!(scratch.list("volume"), ["a", "x"]);
    assert_eq!(scratch.list("volume/x/y"), ["b"]);
}

#[test]
fn a_refused_or_failed_fill_leaves_nothing() {
    let scratch = Scratch::with(&[&format!("image/data/{}a", "d/".repeat(copy::MAX_DEPTH + 1))]);
    for (kind, read_only, expected) in [
        ("hostPath", false, "not a claim"),
        ("persistentVolumeClaim", true, "read-only"),
        ("persistentVolumeClaim", false, "levels of directories"),
    ] {
        let error = scratch
            .fill_mounts(kind, read_only, &[("/data", "")])
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(scratch.list("volume").is_empty());
    }
}

/// `UID:GID [GROUPS]` as the runtime gets them.
fn identity(
    user: &str,
    groups: &str,
    context: Value,
) -> Result<String, Box<dyn std::error::Error>> {
    let scratch = Scratch::with(&[]);
    scratch.write(
        "image/etc/passwd",
        "# users\ntoor:x:0:0\nwww:x:33:34::/:/bin/sh\nhuge:x:4294967296:1\n",
    );
    scratch.write("image/etc/group", "video:x:44:www\n");
    let mut pod =
        pod_of(json!({"securityContext": context, "containers": [{"name": "a"}, {"name": "b"}]}));
    pod.metadata.annotations = Some(
        [
            (DOCKER_USER.into(), user.into()),
            (DOCKER_GROUP_ADD.into(), groups.into()),
        ]
        .into(),
    );

    let container = &pod::spec(&pod).containers[0];
    let identity = IdentityNames::of(&pod, container)?.resolve(&scratch.image())?;
    let user = identity.user().unwrap_or_default();
    let security_context = Some(container_context(
        &pod,
        container,
        &user,
        None,
        &Profiles { seccomp_dir: "" },
    )?);
    let mut config = ContainerConfig {
        linux: Some(LinuxContainerConfig {
            security_context,
            resources: None,
        }),
        ..ContainerConfig::default()
    };
    identity.add_groups(&mut config);

    let context = config.linux.unwrap().security_context.unwrap();
    let [uid, gid] =
        [context.run_as_user, context.run_as_group].map(|id| id.map_or(-1, |id| id.value));
    Ok(format!("{uid}:{gid} {:?}", context.supplemental_groups))
}

#[test]
fn names_are_resolved_in_the_image_and_the_spec_wins() {
    for (user, groups, context, expected) in [
        (
            "a=www, b=toor",
            "",
            json!({"runAsNonRoot": true}),
            "33:34 []",
        ),
        ("a=www:video", "", json!({}), "33:44 []"),
        (
            "a=33",
            "a=video,b=1,a=9",
            json!({"fsGroup": 5}),
            "33:34 [5, 44, 9]",
        ),
        ("a=7", "", json!({}), "7:0 []"),
        ("a=toor:0", "", json!({"runAsUser": 8}), "8:-1 []"),
        ("a=www:0", "", json!({"runAsGroup": 8}), "33:8 []"),
    ] {
        assert_eq!(identity(user, groups, context).unwrap(), expected, "{user}");
    }
}

#[test]
fn names_do_not_get_around_the_security_context() {
    for (user, groups, expected) in [
        ("a=toor", "", "will run as root"),
        ("a=huge", "", "/etc/passwd"),
        ("a=4294967296", "", "/etc/passwd"),
        ("a=-1", "", "/etc/passwd"),
        ("a=", "", "/etc/passwd"),
        ("a=www:audio", "", "/etc/group"),
        ("www", "", "CONTAINER=NAME"),
        ("typo=www", "", "CONTAINER=NAME"),
        ("a=www", "a=video", "Strict"),
    ] {
        let context = json!({"runAsNonRoot": true, "supplementalGroupsPolicy": "Strict"});
        let error = identity(user, groups, context).unwrap_err();
        assert!(error.to_string().contains(expected), "{user}: {error}");
    }
}
