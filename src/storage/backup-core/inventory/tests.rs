#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::plan::apps;

const IMAGE: &str = "docker.io/library/wiki:1";
const MOUNTS: [(&str, bool); 7] = [
    ("/srv/wiki/conf", true),
    ("/srv/wiki/films", true),
    ("/srv/wiki/photos", false),
    ("/srv/wiki/a b", false),
    ("/mnt/music", true),
    ("/dev/dri", false),
    ("/etc/ssl", true),
];

fn metadata(name: &str) -> Value {
    json!({"namespace": "wiki", "name": name, "labels": {keys::COMPOSE_PROJECT: "wiki"}})
}

fn workload() -> Value {
    let volumes = MOUNTS.map(|(path, _)| json!({"name": path, "hostPath": {"path": path}}));
    let mounts = MOUNTS.map(|(path, read_only)| json!({"name": path, "readOnly": read_only}));
    let spec =
        json!({"volumes": volumes, "containers": [{"image": "wiki:1", "volumeMounts": mounts}]});
    json!({"kind": "StatefulSet", "metadata": metadata("web"), "spec": {"template": {"spec": spec}}})
}

fn namespace() -> Value {
    json!({"metadata": {"name": "wiki", "annotations": {
        keys::COMPOSE_DIRECTORY: "/srv/wiki",
        keys::COMPOSE_LEFT_OUT: "/srv/wiki/photos",
        images::COMPOSE_IMAGE_NAMES: "wiki:1",
        COMPOSE_HOST_PATHS: record_lines("web", &workload()).join("\n"),
    }}})
}

fn images() -> ImageFacts {
    let blob = json!({"digest": "sha256:1", "size": 1});
    let manifest = json!({"descriptor": blob, "config": blob, "layers": [], "diffIds": []});
    let versions = json!({"arm64": {"node": "pi", "manifest": manifest}});
    let import = json!({"image": IMAGE, "architectures": versions});
    ImageFacts {
        imports: vec![serde_json::from_value(import).unwrap()],
        ..ImageFacts::default()
    }
}

fn take(
    workloads: &[Value],
    namespace: &Value,
    coverage: Option<&FileCoverage>,
) -> (AppContents, Inventory) {
    let claim = json!({"kind": "PersistentVolumeClaim", "metadata": metadata("db")});
    let app = apps::of(workloads, &[claim], std::slice::from_ref(namespace)).remove(0);
    let files = ProjectFiles {
        directory: "/srv/wiki".into(),
        sources: vec!["/srv/wiki/.env".into(), "/srv/wiki/conf".into()],
        omitted: vec!["/srv/wiki/films".into()],
        ..ProjectFiles::default()
    };
    let inventory = Inventory::of(&InventoryFacts {
        app: &app,
        workloads: &Vec::from_iter(workloads),
        namespace,
        persistent_volumes: &[],
        volumes: &[],
        files: Some(&files),
        coverage,
        images: &images(),
    });
    (app, inventory)
}

fn gaps(inventory: &Inventory) -> Vec<String> {
    let line = |(path, _, reason): (&Path, _, &str)| format!("{}: {reason}", path.display());
    inventory.gaps().map(line).collect()
}

#[test]
fn a_project_has_the_same_inventory_up_and_down() {
    let (running, up) = take(&[workload()], &namespace(), None);
    let (stopped, down) = take(&[], &namespace(), None);
    assert_eq!(up, down);
    assert_eq!(down.images[IMAGE], ImageCoverage::Pending);
    assert_eq!(running.host_paths, stopped.host_paths);
    assert_eq!(
        gaps(&down),
        [
            "/srv/wiki/a b: backups lack what the app writes there",
            "/srv/wiki/films: no backup has read it yet",
            "/srv/wiki/photos: backups lack what the app writes there",
        ]
    );
    for (path, coverage) in [
        ("/srv/wiki/.env", PathCoverage::ProjectFiles),
        ("/srv/wiki/conf", PathCoverage::ProjectFiles),
        ("/srv/wiki/photos", PathCoverage::LeftOut),
        ("/dev/dri", PathCoverage::Machine),
        ("/etc/ssl", PathCoverage::Machine),
    ] {
        assert_eq!(down.paths[Path::new(path)].coverage, coverage, "{path}");
    }
}

#[test]
fn what_the_node_has_found_counts_before_the_record() {
    let coverage = FileCoverage {
        covered: vec!["/srv/wiki/films".into()],
        uncovered: [("/srv/wiki/conf".into(), "it has grown".to_owned())].into(),
        ..FileCoverage::default()
    };
    let (_, inventory) = take(&[], &namespace(), Some(&coverage));
    assert_eq!(gaps(&inventory)[1], "/srv/wiki/conf: it has grown");
    let films = &inventory.paths[Path::new("/srv/wiki/films")];
    assert_eq!(films.coverage, PathCoverage::ProjectFiles);
}

#[test]
fn a_project_that_version_0_8_has_taken_down_keeps_what_its_owner_left_out() {
    let mut namespace = namespace();
    namespace["metadata"]["annotations"][COMPOSE_HOST_PATHS].take();
    let (_, inventory) = take(&[], &namespace, None);
    let photos = &inventory.paths[Path::new("/srv/wiki/photos")];
    assert_eq!(photos.access, Some(Access::Write));
}
